"""Serves the dashboard's static files. The pages fetch their data from the HTTP API, like any client."""

from __future__ import annotations

from functools import lru_cache
from hashlib import sha256
from pathlib import Path

from dida.http.exchange import Response

FOLDER = Path(__file__).parent / "page"
KINDS = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
PAGES = ("", "runs", "failures", "start", "queues", "schedules", "operators", "records", "nodes")
"""The first path segments that serve `index.html`, whose script then selects the page."""
MAX_DEPTH = 100
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)


@lru_cache(maxsize=128)
def _file(name: str, depth: int = 0) -> tuple[bytes, dict[str, str]] | None:
    """Return a dashboard file's content and headers, or None if there is no such file.

    Its links are made relative to a URL that is `depth` folders deep, since a proxy may add any prefix.
    """
    path = FOLDER / name
    if path.parent != FOLDER or path.suffix not in KINDS or not path.is_file():
        return None
    text = path.read_bytes()
    if depth:
        text = text.replace(b'="./', b'="' + b"../" * depth)
    headers = {
        "Content-Type": f"{KINDS[path.suffix]}; charset=utf-8",
        "Content-Length": str(len(text)),
        "ETag": f'"{sha256(text).hexdigest()[:16]}"',
        "Cache-Control": "no-cache",
        "Content-Security-Policy": POLICY,
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
    }
    return text, headers


def page(path: str) -> Response | None:
    """Return the file for a path; None if there is none."""
    first, _, rest = path.removeprefix("/").partition("/")
    depth = min(MAX_DEPTH, path.count("/") - 1)
    found = _file(rest) if first == "page" else _file("index.html", depth) if first in PAGES else None
    return None if found is None else Response(200, found[0], dict(found[1]))
