"""DIDA for Django projects: a backend for Django's Tasks API, and the worker integration that `[app] django` enables.

    TASKS = {"default": {"BACKEND": "dida.django.Backend"}}

docs/guide/django.md is the guide.

Read `backend` first.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dida.django.backend import Backend

__all__ = ["Backend"]


def __getattr__(name: str) -> Any:
    if name == "Backend":  # on first use, because a project with only operators needs no Tasks API
        return import_module("dida.django.backend").Backend
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
