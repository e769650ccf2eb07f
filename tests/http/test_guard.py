"""Whose requests the gateway serves: those of known hosts, of its own pages, and of who may do that."""

from __future__ import annotations

import json
from typing import Any

import pytest

from dida.base.permissions import NOTHING, Permission, granted
from dida.http.guard import Guard, lacking


class Asked:
    """A request, as far as the guard looks at it."""

    transport = None

    def __init__(self, **headers: str) -> None:
        self._headers = {name.replace("_", "-"): value for name, value in headers.items()}

    def getHeader(self, name: str) -> str | None:
        return self._headers.get(name)


@pytest.mark.parametrize(
    ("method", "headers", "status"),
    [
        ("GET", {"host": "localhost:8080"}, None),
        ("GET", {"host": "127.0.0.1"}, None),
        ("GET", {"host": "[::1]:8080"}, None),
        ("GET", {"host": "192.168.0.7:8080"}, None),
        ("GET", {"host": "anna:8080"}, None),
        ("GET", {"host": "Anna.example:8080"}, None),
        ("GET", {}, None),
        ("GET", {"host": "rebound.example:8080"}, 421),
        ("GET", {"host": "localhost.evil.example"}, 421),
        ("GET", {"host": "localhost@evil.example"}, 421),
        ("POST", {"host": "localhost:8080", "origin": "http://localhost:8080"}, None),
        ("POST", {"host": "localhost:8080", "origin": "http://localhost:9090"}, 403),
        ("POST", {"host": "localhost:8080", "origin": "https://evil.example"}, 403),
        ("DELETE", {"host": "localhost:8080", "origin": "null"}, 403),
        ("POST", {"host": "localhost:8080", "content_type": "text/plain"}, 415),
        ("POST", {"host": "localhost:8080", "content_type": "application/json; charset=utf-8"}, None),
    ],
)
def test_pages_of_other_sites(method: str, headers: dict[str, str], status: int | None) -> None:
    asked: Any = Asked(**headers)
    refusal = Guard(["anna.example"]).refusal(asked, method)
    assert (refusal.status if refusal is not None else None) == status


def test_who_has_shown_nothing_is_asked_to() -> None:
    refusal = lacking(Permission.VIEWER, NOTHING)
    assert refusal is not None
    assert (refusal.status, refusal.headers["WWW-Authenticate"]) == (401, "Bearer")
    short = lacking(Permission.RUNNER, granted(Permission.VIEWER))
    assert short is not None
    assert short.status == 403
    assert "runner" in json.dumps(short.fields)
    assert lacking(Permission.RUNNER, granted(Permission.ADMIN)) is None
