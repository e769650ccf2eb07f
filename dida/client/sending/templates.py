"""The part of a task's request that is the same in every send, so that it is worked out only once."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

from dida.client.requests.conversation import Conversation
from dida.client.requests.run_calls import Operator
from dida.protocols.wire.runs import CallInfo, Run

if TYPE_CHECKING:
    from dida.client.sync import Client


class RequestTemplate:
    """Builds the requests for the runs of one operator that have the same options.

    `fields` are the options, validated and named as in a request. Threads and forked processes can share a template,
    because it holds nothing of a connection or of the code that sends.
    """

    def __init__(self, operator: Operator, fields: Mapping[str, Any]) -> None:
        self.fields = fields
        self._operator = operator
        self._blank: Run | None = None

    def request(self, talk: Conversation, input: str, call: CallInfo | None, key: str | None, **fields: Any) -> Run:
        """Return the request for one run of the shared client or a test's. `fields` replace those of the template."""
        # A test's system learns the operator from each send, and the delay until a given time keeps shrinking.
        if talk.executes_senders_code or isinstance(self.fields.get("delay"), datetime):
            blank = talk.blank_request([self._operator], {**talk.options, **self.fields})
        else:
            blank = self._blank = self._blank or talk.blank_request([self._operator], self.fields)
        return talk.complete_request(blank, input, call, key, **fields)

    def request_of(self, client: Client, input: str, call: CallInfo | None, key: str | None, **fields: Any) -> Run:
        """Like `request`, for the framework adapters, which have only a client."""
        return self.request(client._talk, input, call, key, **fields)
