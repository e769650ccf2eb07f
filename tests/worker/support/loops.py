"""Writes operators that run on event loops."""

from __future__ import annotations

from tests.worker.support.node import ASYNC, Stage

HEAD = "import asyncio, time\n"
LOOPED = ASYNC.replace("class {name}:\n", 'class {name}:\n    loop = "asyncio"\n')


def put(stage: Stage, form: str = LOOPED, **bodies: str) -> None:
    stage.put(HEAD + "".join(form.format(name=name, body=body) for name, body in bodies.items()))
