"""Enough of S3 for small objects, on a loopback port that refuses connections until it is told to listen."""

from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread


class FakeS3(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Request, bind_and_activate=False)
        self.server_bind()
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.variables = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_ENDPOINT_URL": self.url}
        self.objects = {}
        self.refusal = None
        """The status and body of every response, if it is set."""
        self._thread = Thread(target=self.serve_forever, args=[0.05])

    def listen(self):
        self.server_activate()
        self._thread.start()

    def server_close(self):
        if self._thread.is_alive():
            self.shutdown()
        super().server_close()


class _Request(BaseHTTPRequestHandler):
    def do_PUT(self):
        self.server.objects[self.path] = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self._reply(200)

    def do_GET(self):
        if (content := self.server.objects.get(self.path)) is None:
            self._reply(404)
        elif asked := self.headers.get("Range"):
            first, last = map(int, asked.removeprefix("bytes=").split("-"))
            self._reply(206, content[first : last + 1], {"Content-Range": f"bytes {first}-{last}/{len(content)}"})
        else:
            self._reply(200, content)

    do_HEAD = do_GET

    def _reply(self, status, body=b"", headers=None):
        status, body = self.server.refusal or (status, body)
        self.send_response(status)
        usual = {"Content-Length": len(body), "ETag": '"1"', "Last-Modified": self.date_time_string()}
        for name, value in (usual | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def log_message(self, *arguments):
        pass
