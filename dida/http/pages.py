"""The dashboard's files, which browsers get from the gateway; what is on the pages they ask for as any client does."""

from __future__ import annotations

from functools import lru_cache
from hashlib import sha256
from pathlib import Path

from dida.http.exchange import Response

FOLDER = Path(__file__).parent / "page"
KINDS = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
PAGES = ("", "runs", "start", "queues", "schedules", "operators", "records", "nodes")
"""First parts of the paths that the browser shows; the script there knows which page each is."""
MAX_DEPTH = 100
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)


@lru_cache(maxsize=128)
def _file(name: str, depth: int = 0) -> tuple[bytes, dict[str, str]] | None:
    """Return a file, with its links made relative to a path so many folders deep: a proxy may add any prefix."""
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


def page(path: str, known: str | None) -> Response | None:
    """Return a file for a path; None if there is none. `known` is the ETag that the browser has."""
    first, _, rest = path.removeprefix("/").partition("/")
    found = _file(rest) if first == "page" else _file("index.html", min(MAX_DEPTH, path.count("/") - 1)) if first in PAGES else None
    if found is None:
        return None
    text, headers = found
    if known == headers["ETag"]:
        return Response(304, None, {name: value for name, value in headers.items() if name != "Content-Length"})
    return Response(200, text, dict(headers))
