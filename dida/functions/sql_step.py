"""What the core knows about SQL steps, which `dida.sql` implements.

`@db.transaction` marks its function. `FunctionCall` sees the mark and announces a `SqlStep` before it calls the
operator. The decorator finds that announcement, so the transaction begins exactly where the decorator stands among the
function's others. Without one, the call is a direct call.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from copy import deepcopy
from typing import Any

from dida.blobs.references import Packed, expanded, pack
from dida.functions.context import BaseContext, link_of_context
from dida.functions.encoding import Codec
from dida.functions.origin import sql_body as sql_body
from dida.functions.output import output_of

MARK = "__dida_sql__"
"""The attribute that `@db.transaction` sets on its function. `functools.wraps` copies it to further wrappers."""
NO_STATE = "an SQL step cannot use ctx.state or ctx.storage, because a retry may skip its body: use another step"

current_step: ContextVar[SqlStep | None] = ContextVar("sql_step", default=None)
after_commit: ContextVar[Callable[[], None] | None] = ContextVar("after_sql_commit", default=None)
"""The host of tests sets this, so that a worker can die just after an SQL step's commit."""
receipt_suffix: ContextVar[str] = ContextVar("receipt_suffix", default="")
"""The host of tests adds this to the keys of receipts, since keyed and scheduled runs repeat their ids in each test."""


class SqlStep:
    """One attempt at an SQL step. An adapter whose framework encodes values itself announces a subclass instead."""

    can_stop = True
    """True if `dida.Stop` is a success, and therefore commits."""

    def __init__(
        self, mark: Any, input: str, codec: Codec, new_context: Callable[[], BaseContext], timeout: float | None = None
    ) -> None:
        self.mark = mark
        self.context = new_context()
        link_of_context(self.context).awaited_mark = mark
        self.has_committed = False
        self._input = input
        self._timeout = timeout
        self._codec = codec
        self._new_context = new_context
        self._original_outputs: dict[str, str] = {}

    def is_own_call(self) -> bool:
        """Return False if the function is being called by something other than its step, such as a hook."""
        return True

    def input(self) -> str:
        """Return a text that identifies the arguments, and is the same in every attempt."""
        return self._input

    def timeout(self) -> float | None:
        """Return the seconds that the step allows itself, if it says so."""
        return self._timeout

    def copy_argument(self, value: object) -> object:
        """Return an argument for the next run of the body, which must not see what this run does to it."""
        if type(value) is type(self.context):
            return self._new_context()
        try:
            return deepcopy(value)
        except Exception:  # noqa: BLE001 - another decorator has passed in something like a connection
            return value

    def encode(self, result: object) -> str:
        """Return the text for the receipt. It is called before the commit, so an error rolls the step back."""
        return self.checked(self._codec.encode_large(result, "result"))

    def checked(self, output: str) -> str:
        """Return an output in full, since a receipt outlasts blobs. Raises an error if the run could not take it."""
        whole = expanded(output)
        output_of(pack(output, "the result") if link_of_context(self.context).room else whole)
        return whole

    def decode(self, text: str) -> Any:
        """Reverse `encode`."""
        result = self._codec.decode(text, "result")
        self._original_outputs[self._codec.encode_large(result, "result")] = text
        return result

    def original(self, output: str) -> str:
        """Return an output as the committing attempt wrote it. Without annotations, decoding may change its form."""
        return output if type(output) is Packed else self._original_outputs.get(output, output)
