"""The hooks between the step runner and SQL steps, which `dida.sql` implements.

`@db.transaction` marks its function. `FunctionCall` sees the mark and puts a `SqlStep` in `current_step` before it
calls the operator. The decorator finds it there, so the transaction begins exactly at that decorator's position among
the function's others. If it finds none, the function was called directly.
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
"""A callback for just after an SQL step's commit. The test host sets it, to simulate a worker's death there."""
receipt_suffix: ContextVar[str] = ContextVar("receipt_suffix", default="")
"""A suffix for the keys of SQL receipts. Tests set it, since keyed and scheduled runs reuse their ids."""


class SqlStep:
    """One attempt at an SQL step. An adapter whose framework encodes values itself uses a subclass."""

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
        """Return the step's own timeout in seconds, or None if it sets none."""
        return self._timeout

    def copy_argument(self, value: object) -> object:
        """Return a copy of an argument, if possible, so that a rerun of the body does not see this run's changes."""
        if type(value) is type(self.context):
            return self._new_context()
        try:
            return deepcopy(value)
        except Exception:  # noqa: BLE001 - another decorator has passed in something like a connection
            return value

    def encode(self, result: object) -> str:
        """Encode the step's result for its receipt. This precedes the commit, so an error rolls the step back."""
        return self.checked(self._codec.encode_large(result, "result"))

    def checked(self, output: str) -> str:
        """Validate a step's output, and return it with its blobs inlined, since its SQL receipt outlives them."""
        whole = expanded(output)
        output_of(pack(output, "the result") if link_of_context(self.context).room else whole)
        return whole

    def decode(self, text: str) -> Any:
        """Decode the result that is stored in a receipt."""
        result = self._codec.decode(text, "result")
        self._original_outputs[self._codec.encode_large(result, "result")] = text
        return result

    def original(self, output: str) -> str:
        """Return an output as the committing attempt wrote it. Without annotations, decoding may change its form."""
        return output if type(output) is Packed else self._original_outputs.get(output, output)
