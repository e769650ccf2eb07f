"""The tokens of the files that a step stores with `keep=True`.

A token tells apart two uploads of the same content. Every attempt must give a `put` the same token, since a replayed
write of its handle must equal the first one. So the step's uploads are numbered.

A later attempt skips a `ctx.once` call that has succeeded, and with it the uploads inside. Those therefore have numbers
of their own. They still move the step's count on, as in releases up to 0.12, wherever every attempt can tell how many
they were.
"""

from __future__ import annotations

from collections import Counter
from itertools import count, takewhile

from dida.blobs.references import PREFIX


class KeptTokens:
    """Numbers the uploads of one attempt at the step whose idempotency key is `step`."""

    def __init__(self, step: str) -> None:
        self._step = step
        self._counts: Counter[tuple[str, ...]] = Counter()
        """The uploads so far, by the names of the `ctx.once` calls around them."""

    def new(self, inside: tuple[str, ...]) -> str:
        """Return the token of the next upload, which is inside these `ctx.once` calls."""
        self._counts[inside] += 1
        return self._token(inside, self._counts[inside] - 1)

    def on_once_failed(self, name: str) -> None:
        """Count the uploads of an outermost `ctx.once` call whose function has raised. No attempt skips those."""
        self._counts[()] += self._counts.pop((name,), 0)

    def on_once_recorded(self, name: str, result: str) -> None:
        """Count the uploads of an outermost `ctx.once` call, as far as its recorded result shows them."""
        if PREFIX in result:
            shown = takewhile(lambda number: self._token((name,), number) in result, count())
            self._counts[()] += len(list(shown))

    def _token(self, inside: tuple[str, ...], number: int) -> str:
        from hashlib import sha256  # slow to import

        return sha256("\n".join((f"{self._step}/{number}", *inside)).encode()).hexdigest()[:16]
