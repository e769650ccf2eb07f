"""A scheduler's link to a worker that replies at once, or to nothing but `status`."""

from unittest.mock import Mock

from twisted.internet.defer import Deferred, succeed

from dida.protocols.wire.messages import Ok, Status
from dida.protocols.wire.runs import ListOperators


class Link:
    def __init__(self, *arguments, **options):
        self.client, self.sent, self.is_mute = Mock(heard_at=-1.0), [], False
        self.listing = {"operators": {"a": "a.py"}, "threads": 4}
        self.start = self.stop = lambda: None

    def ask(self, request, timeout):
        self.sent.append(request)
        if self.is_mute and not isinstance(request, Status):
            return Deferred()
        return succeed(Ok((), dict(self.listing)) if isinstance(request, ListOperators) else Ok())
