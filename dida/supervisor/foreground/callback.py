"""Makes a new worker give up if no scheduler connects back to it in time."""

from __future__ import annotations

from collections.abc import Mapping

from dida.base.addresses import Address
from dida.errors import Unavailable
from dida.worker.server.registration import NOT_REACHED, REGISTERED

CALLBACK_TIMEOUT = 20.0


class CallbackDeadline:
    """The time limit for a scheduler to connect back to the worker at `address`.

    It only counts while some scheduler answers the worker's registration.
    """

    def __init__(self, address: Address) -> None:
        self._address = address
        self._since: float | None = None

    def check(self, states: Mapping[str, str], now: float) -> None:
        """Raise Unavailable if the time is up. `states` has the worker's registration state at each scheduler."""
        answers = {scheduler: state for scheduler, state in states.items() if state != NOT_REACHED}
        if not answers:
            self._since = None
        elif self._since is None:
            self._since = now
        elif now - self._since >= CALLBACK_TIMEOUT:
            raise Unavailable(self._explain(answers))

    def _explain(self, answers: Mapping[str, str]) -> str:
        if REGISTERED not in answers.values():
            scheduler, refusal = next(iter(answers.items()))
            return f"the scheduler at {scheduler} has {refusal}"
        return (
            f"no scheduler can reach this worker at {self._address}: put it on a private network with the servers,"
            " or set DIDA_HOST to an address that they can reach"
        )
