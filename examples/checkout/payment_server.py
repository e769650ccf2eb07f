"""A mock payment provider. It declines orders named `declined…`, and is too slow for those named `slow…`."""

import json
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Condition, Thread


class PaymentServer(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, port=0):
        super().__init__(("127.0.0.1", port), Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.charges = {}  # both map idempotency keys to orders
        self.voids = {}
        self.changed = Condition()

    def charge(self, order, key):
        if order.startswith("declined"):
            return ""
        if order.startswith("slow"):
            self.changed.wait_for(lambda: order in self.voids.values(), timeout=60)
        self.charges[key] = order
        return f"payment-{order}"

    def void(self, order, key):
        self.voids[key] = order
        self.changed.notify_all()
        return ""

    def paid(self):
        """Return the order of each charge that stands. A void also covers a charge that arrives after it."""
        with self.changed:
            return sorted(order for order in self.charges.values() if order not in self.voids.values())

    def __enter__(self):
        Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()


class Request(BaseHTTPRequestHandler):
    server: PaymentServer

    def do_POST(self):
        action = {"/charge": self.server.charge, "/void": self.server.void}[self.path]
        with suppress(OSError, ValueError):  # the client has given up or died
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            with self.server.changed:
                reply = action(**body)
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(reply.encode())


if __name__ == "__main__":
    PaymentServer(8400).serve_forever()
