"""Interprets the S3 errors of the obstore library by parsing their text, since it has few exception classes."""

from __future__ import annotations

import re
from html import unescape

from dida.base.text import escape_controls

_RIGHTS = "s3:ListBucket, s3:GetObject, s3:PutObject and s3:DeleteObject"
_CERTIFICATE_PROBLEMS = {
    "UnknownIssuer": "is from an unknown CA: set AWS_CA_BUNDLE to the file with that CA's certificate",
    "NotValidForName": "is for another host name: use that name in AWS_ENDPOINT_URL",
    "Expired": "has expired: renew it, or set this machine's clock",
    "NotValidYet": "is not valid yet: set this machine's clock",
    "CaUsedAsEndEntity": "is a CA's own: give the server a certificate that the CA has issued",
}


def _status(text: str) -> int:
    found = re.search(r"status code: ([0-9]{3})", text)
    return int(found[1]) if found else 0


def _reply(text: str) -> str:
    """Return S3's error code, or else the HTTP status. It is empty if the server has not replied."""
    found = re.search(r"<Code>(\w+)</Code>", text) or re.search(r"status code: ([0-9]{3}[A-Za-z ]*)", text)
    return found[1].strip() if found else ""


def is_absent(problem: Exception) -> bool:
    """Return True if S3 has replied that the object does not exist. Any other 404 may come from a proxy."""
    return _reply(str(problem)) == "NoSuchKey"


def needs_body(problem: Exception) -> bool:
    """Return True if the status of a failed HEAD request does not say what is wrong, so that a GET must tell."""
    return _status(str(problem)) in (400, 404, 409)


def is_temporary_refusal(problem: Exception) -> bool:
    """Return True for the replies that ask for a repetition, but whose status keeps obstore from making one."""
    return _reply(str(problem)) in ("RequestTimeout", "OperationAborted")


def _certificate_problem(text: str) -> str:
    """Return the TLS library's name for what is wrong with the server's certificate, or an empty string."""
    found = re.search(r"InvalidCertificate\W+(?:Other\W+OtherError\W+)?(\w+)", text)
    return found[1].removesuffix("Context") if found else ""


def is_transient(problem: Exception) -> bool:
    """Return True if the same request may succeed a moment later."""
    text = str(problem)
    if is_temporary_refusal(problem):
        return True
    if _certificate_problem(text):
        return False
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
    if reply == "OperationAborted":
        return f"it keeps replying {said}: try again later"
    if reply == "404 Not Found":
        return f"it replies {said}, but not as S3 does: check the server, any proxy before it, and AWS_ENDPOINT_URL"
    if reply:
        return f"it replies {said}: check the bucket and the AWS_* variables"
    if flaw := _certificate_problem(text):
        advice = _CERTIFICATE_PROBLEMS.get(flaw, f"is invalid ({flaw}): check it, and AWS_CA_BUNDLE")
        return f"its certificate {advice}"
    unreachable = re.search(r"(https?://[^/\s]+).*error sending request", text)
    if unreachable:
        return f"cannot connect to {unreachable[1]}: check the server and AWS_ENDPOINT_URL"
    return escape_controls(text.partition("\n")[0][:300])
