"""Sets up the chords that are sent through an outbox, whose sender must not contact the result backend.

The setup travels in the messages of the chord's header instead, and a worker stores it before the message's task can
report to the chord. The rows may therefore be relayed in any order, and more than once.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, NamedTuple
from uuid import uuid4
from weakref import ref

from dida.celery.message import TaskMessage

PROPERTY = "dida_chords"


class _Setup(NamedTuple):
    fields: dict[str, Any]
    body: ref[Any] | None = None
    """A weak reference to the chord's body, for a setup that must be attached to several messages.

    Such a setup is attached until the chord's header has been sent or the body is garbage-collected. With None, the
    setup is attached only to the next message.
    """


_pending: ContextVar[tuple[_Setup, ...]] = ContextVar("chord_setups", default=())


def defer_opening(chord: str, shape: Any, body: Any) -> None:
    """Arrange for the workers to initialize a chord, by attaching instructions to the next messages.

    `shape` describes how the header's results are nested (see `Chord.shape_of`).
    """
    _add(_Setup({"chord": chord, "opening": uuid4().hex}, ref(body)))
    if shape is not None:
        _add(_Setup({"chord": chord, "shape": shape}))


def defer_size(chord: str, size: int) -> None:
    """Attach a chord's size to the next message, which must be the last task of the chord's header."""
    _pending.set(tuple(_Setup(each.fields) if each.fields["chord"] == chord else each for each in _pending.get()))
    _add(_Setup({"chord": chord, "size": size, "key": uuid4().hex}))


def _add(setup: _Setup) -> None:
    _pending.set((*_pending.get(), setup))


def attach_setups(message: TaskMessage) -> None:
    """Add the pending chord setups (opening, shape and size) to a message that is about to be sent."""
    setups = [each for each in _pending.get() if each.body is None or each.body() is not None]
    _pending.set(tuple(each for each in setups if each.body is not None))
    if setups:
        message.properties[PROPERTY] = [each.fields for each in setups]


def apply_setups(app: Any, message: TaskMessage) -> None:
    """Initialize chords in the result backend, following the instructions attached to a message.

    It is safe to repeat. Raises kombu's OperationalError.
    """
    for setup in message.properties.pop(PROPERTY, ()):
        from dida.celery.chords import Chord  # slow to import, and a sender only attaches setups

        chord = Chord(app.backend, setup["chord"])
        if "opening" in setup:
            chord.open_once(setup["opening"])
        elif "shape" in setup:
            chord.set_shape(setup["shape"])
        else:
            chord.set_size(setup["size"], setup["key"])
