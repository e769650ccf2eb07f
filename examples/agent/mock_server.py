"""A mock of an OpenAI-compatible model, which follows one script whatever the prompt is, and of the shop's API."""

import json
import re
import time
from collections import Counter
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock, Thread

LOOKING = "Let me look up both orders.\n"
PROPOSING = "Order 7 was delivered, but order 8 (thé vert, <b>2 tins</b>) was lost on its way. I can refund it.\n"
REFUNDED = "I have refunded order 8. The money should reach you within three days. 🍵"
DENIED = "I may not refund order 8, so a colleague will contact you."


def respond(messages):
    """Return the number of the model's response, its text and its tool calls."""
    number = 1 + sum(message["role"] == "assistant" for message in messages)
    if number == 1:
        return number, LOOKING, [("look_up", 7), ("look_up", 8)]
    if number == 2:
        return number, PROPOSING, [("refund", 8)]
    return number, REFUNDED if messages[-1]["content"] == "refunded" else DENIED, []


class MockServer(ThreadingHTTPServer):
    def __init__(self, port=0):
        super().__init__(("127.0.0.1", port), Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.calls = Counter[str]()
        self._lock = Lock()

    def count(self, call):
        with self._lock:
            self.calls[call] += 1

    def before_token(self, token):
        time.sleep(0.2)

    def __enter__(self):
        Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()


class Request(BaseHTTPRequestHandler):
    server: MockServer

    def do_POST(self):
        with suppress(ConnectionError):  # the worker has died
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.path == "/v1/chat/completions":
                self.complete(*respond(body["messages"]))
            elif self.path in ("/shop/look_up", "/shop/refund"):
                self.call_shop(self.path.removeprefix("/shop/"), body["order"])
            else:
                self.send_error(404)

    def call_shop(self, action, order):
        self.server.count(f"{action} {order}")
        self.begin("text/plain")
        self.wfile.write(b"refunded" if action == "refund" else b"lost" if order == 8 else b"delivered")

    def complete(self, number, text, calls):
        self.server.count(f"response {number}")
        self.begin("text/event-stream")
        for token in re.findall(r"\S+\s*", text):
            self.server.before_token(token)
            self.send_chunk({"role": "assistant", "content": token})
        for index, (tool, order) in enumerate(calls):
            function = {"name": tool, "arguments": json.dumps({"order": order})}
            call = {"index": index, "id": f"call_{number}_{index}", "type": "function", "function": function}
            self.send_chunk({"tool_calls": [call]})
        self.send_chunk({}, "tool_calls" if calls else "stop")
        self.wfile.write(b"data: [DONE]\n\n")

    def begin(self, content_type):
        self.send_response_only(200)
        self.send_header("Content-Type", content_type)
        self.end_headers()

    def send_chunk(self, delta, finish_reason=None):
        choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
        chunk = {"id": "mock", "object": "chat.completion.chunk", "created": 1, "model": "mock", "choices": [choice]}
        self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())


if __name__ == "__main__":
    MockServer(8500).serve_forever()
