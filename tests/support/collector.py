"""A local mock of Sentry and of an OpenTelemetry collector, which describes what it receives about Celery's tasks."""

import gzip
import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers["Content-Encoding"] == "gzip":
            body = gzip.decompress(body)
        (self.server.exports if self.path == "/v1/traces" else self.server.envelopes).append(body)
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *arguments):
        pass


class Collector(ThreadingHTTPServer):
    """Serves within a `with` statement."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.exports = []
        self.envelopes = []

    def __enter__(self):
        Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *details):
        self.shutdown()
        self.server_close()

    def observations(self):
        """Yield a pair for each span and event: a text that contains its task's id, and its description."""
        yield from self._opentelemetry_spans()
        yield from self._sentry_events()
        yield from self._sentry_spans()
        for each in self._sentry_items("check_in"):
            yield each["monitor_slug"], f"sentry check-in {each['status']} {each['monitor_config']}"

    def _opentelemetry_spans(self):
        resources = (
            each for body in self.exports for each in ExportTraceServiceRequest.FromString(body).resource_spans
        )
        spans = {span.span_id: span for each in resources for scope in each.scope_spans for span in scope.spans}
        for span in spans.values():
            attributes = {each.key: each.value.string_value for each in span.attributes}
            parent = spans[span.parent_span_id].name if span.parent_span_id in spans else None
            outcome = attributes.get("celery.state"), span.status.code, [event.name for event in span.events]
            yield attributes["messaging.message.id"], f"otel {span.name} under {parent}: {outcome}"

    def _sentry_items(self, kind):
        for envelope in self.envelopes:
            _, *lines = map(json.loads, envelope.splitlines())
            yield from (item for header, item in zip(lines[::2], lines[1::2], strict=True) if header["type"] == kind)

    def _sentry_events(self):
        for event in self._sentry_items("event"):
            exception = event.get("exception", {}).get("values", [{}])[-1]
            source = event.get("logger") or exception["mechanism"]["type"]
            about = event.get("tags", {}).get("celery_task_id") or str(event.get("logentry"))
            yield about, f"sentry event {exception.get('type')} from {source}"

    def _sentry_spans(self):
        spans = {span["span_id"]: span for batch in self._sentry_items("span") for span in batch["items"]}
        traces = {span["trace_id"]: span["name"] for span in spans.values() if span["name"].startswith("case-")}
        for span in spans.values():
            operation = span["attributes"].get("sentry.op", {}).get("value", "")
            if operation.startswith("queue."):
                yield traces.get(span["trace_id"], ""), f"sentry span {operation} {span['name']} {span['status']}"
