"""Interprets the S3 errors of the obstore library by parsing their text, since it has few exception classes."""

from __future__ import annotations

import re
from html import unescape

from dida.base.text import escape_controls

_RIGHTS = "s3:ListBucket, s3:GetObject, s3:PutObject and s3:DeleteObject"


def _status(text: str) -> int:
    found = re.search(r"status code: ([0-9]{3})", text)
    return int(found[1]) if found else 0


def _reply(text: str) -> str:
    """Return S3's error code, or else the HTTP status. It is empty if the server has not replied."""
    found = re.search(r"<Code>(\w+)</Code>", text) or re.search(r"status code: ([0-9]{3}[A-Za-z ]*)", text)
    return found[1].strip() if found else ""


def is_transient(problem: Exception) -> bool:
    """Return True if the same request may succeed a moment later."""
    text = str(problem)
    if "TimedOut" in text:
        return "Connect" in text  # any other timeout has already taken a minute
    return "error sending request" in text or _status(text) in (408, 429) or _status(text) >= 500


def _message(text: str) -> str:
    """Return the server's own explanation as one line, if it gives one."""
    found = re.search(r"<Message>([^<]*)</Message>", text)
    return escape_controls(" ".join(unescape(found[1]).split())[:300]) if found else ""


def needs_checksum(problem: Exception) -> bool:
    """Return True if the server may have refused an upload because it had no checksum."""
    text = str(problem)
    return _status(text) == 400 and re.search(r"(?i)content-?md5|checksum|object lock", text) is not None


def reason(problem: Exception) -> str:
    """Summarize a many-line obstore error in one line, with advice where possible."""
    text = str(problem)
    status = _status(text)
    reply = _reply(text)
    message = _message(text)
    said = f"{reply} ({message})" if message else reply
    if reply == "NoSuchBucket":
        return "there is no such bucket: create it"
    if reply == "PermanentRedirect" or "incorrectly configured region" in text:
        return "the bucket is in another region: set AWS_REGION"
    if reply == "RequestTimeTooSkewed":
        return f"it replies {said}: set this machine's clock"
    if reply == "SlowDown" or status == 429:
        return f"it limits the rate of requests, and keeps replying {said}: try again later"
    if status >= 500 or reply == "InternalError":
        return f"the server has a problem, and keeps replying {said}: check it, or try again later"
    if "TimedOut" in text or reply == "RequestTimeout" or status == 408:
        return "it does not reply in time"
    if reply == "InvalidObjectState":
        return f"it replies {said}: restore the archived object, and check the bucket's lifecycle rules"
    if reply in ("AccessDenied", "403 Forbidden"):
        return f"it replies {said}: check the bucket and the AWS_* variables, and allow {_RIGHTS}"
    if reply:
        return f"it replies {said}: check the bucket and the AWS_* variables"
    unreachable = re.search(r"(https?://[^/\s]+).*error sending request", text)
    if unreachable:
        return f"cannot connect to {unreachable[1]}: check the server and AWS_ENDPOINT_URL"
    return escape_controls(text.partition("\n")[0][:300])
