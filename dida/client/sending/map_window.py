"""The items of one `task.map` between their input and their result. `dida.client.sending.mapping` drives it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Any

from dida.blobs.references import PREFIX
from dida.client import calls
from dida.client.outcomes import RunFailed, Started
from dida.client.requests.batches import Awaiter
from dida.client.requests.conversation import Call, Conversation
from dida.client.sending import enqueuing
from dida.client.sending.batching import BatchSender, Send
from dida.client.sending.shared import follow_system
from dida.errors import BadRequest, DidaError, IdInUse, InvalidValue, LineTooLong, NoSuchRun
from dida.functions.definition import definition_of, encode_call
from dida.functions.origin import check_send, open_bulk
from dida.protocols.clock import monotonic
from dida.protocols.wire.batches import MAX_RUNS
from dida.protocols.wire.grammar import SURROGATES
from dida.protocols.wire.runs import Input

if TYPE_CHECKING:
    from dida.client.sync import Client

MAX_AHEAD = 10_000
"""The most items behind one that has not ended, unless the concurrency is higher."""
MAX_UNSENT_SIZE = 8 * 2**20
MAX_KEY = 190
READING_TIME = 0.05
"""The seconds for which it reads a slow input before it sends what it has, and looks for results."""
ITEM_ERRORS = (RunFailed, InvalidValue, IdInUse, LineTooLong, NoSuchRun)
"""The errors that concern only their own item."""


class _Item:
    __slots__ = ("has_ended", "input", "number", "output", "problem", "run", "send")

    def __init__(self, number: int) -> None:
        self.number = number
        self.input: Input | None = None
        self.send: Send | None = None
        self.run = Started("")
        self.has_ended = False
        self.output: str | None = None
        self.problem: Exception | None = None


class MapWindow:
    """`members` are the run options. An error takes the place of its item, so the earlier results come first."""

    def __init__(
        self, function: Callable[..., Any], members: Mapping[str, Any], concurrency: int, return_exceptions: bool
    ) -> None:
        if (key := members.get("key")) is not None and not 0 < len(key) <= MAX_KEY:
            raise BadRequest(f"the key of a map must have 1 to {MAX_KEY} characters, since each item adds its number")
        self._function = function
        self._result = definition_of(function).signature.result
        self._members = members
        self._concurrency = concurrency
        self._returned: tuple[type[Exception], ...] = ITEM_ERRORS if return_exceptions else ()
        self._items: deque[_Item] = deque()
        """All that have not been taken, in order."""
        self._unsent: deque[_Item] = deque()
        self._unsent_size = 0
        self._open: dict[Started, _Item] = {}
        self._count = 0
        self._has_input = True
        self._input_problem: Exception | None = None
        self._read_at = self._reads_until = -inf
        self._is_input_slow = False
        """True if the last input alone has taken all the time for reading. Results then come first."""
        self._is_held_up = False
        """True while the system takes no runs. The next try follows a wait for the open ones."""
        self._sender = BatchSender()

    def connect(self) -> None:
        """Find the system. It blocks, and raises DidaError."""
        if bulk := open_bulk.get():
            bulk.flush()
        with enqueuing.connected_for(self._function) as client:
            self.client: Client = client
            self.talk: Conversation = calls.with_members(client._talk, self._members)
        self._awaiter = Awaiter(self.talk)

    # --- inputs ---------------------------------------------------------------------------------

    @property
    def _room(self) -> int:
        """Behind a slow item, others take the place of those that have ended. A slow reader holds the map up."""
        if not self._has_input or self._unsent_size >= MAX_UNSENT_SIZE:
            return 0
        if self.has_result:
            return self._concurrency - len(self._items)
        unfinished = len(self._open) + len(self._unsent)
        return min(self._concurrency - unfinished, max(MAX_AHEAD, 2 * self._concurrency) - len(self._items))

    def begin_reading(self) -> bool:
        """Return True if inputs should be read now. While there are results, that waits until it is worth a request."""
        if self.has_result and self._is_input_slow:
            return False
        if self._room < (max(1, self._concurrency // 4) if self.has_result else 1):
            return False
        self._read_at = monotonic()
        self._reads_until = self._read_at + READING_TIME
        return True

    def continue_reading(self) -> bool:
        """Return True if one more input should be read, after one has been."""
        before, self._read_at = self._read_at, monotonic()
        self._is_input_slow = self._read_at - before >= READING_TIME
        return self._room > 0 and self._read_at < self._reads_until

    def add(self, args: Sequence[Any]) -> None:
        """Take the arguments of the next item. They are encoded at once, since their owner may change them."""
        item = self._new_item()
        try:
            item.input = encode_call(self._function, args, {})[0]
            str.encode(item.input.text)
        except InvalidValue as problem:
            self._fail(item, problem)
        except UnicodeEncodeError:
            self._fail(item, InvalidValue(f"the input has {SURROGATES}"))
        else:
            self._unsent.append(item)
            self._unsent_size += len(item.input.text)

    def end_input(self, problem: Exception | None = None) -> None:
        """Note that there are no more inputs, perhaps because reading them has failed."""
        self._has_input = False
        if problem is not None:
            self._new_item().problem = self._input_problem = problem
            self._items[-1].has_ended = True

    def _new_item(self) -> _Item:
        self._items.append(item := _Item(self._count))
        self._count += 1
        return item

    def _fail(self, item: _Item, problem: Exception) -> None:
        problem.add_note(f"This concerns item {item.number} of the map.")
        item.problem, item.has_ended = problem, True
        if not isinstance(problem, self._returned):
            self._has_input = False
            while self._unsent and self._unsent[-1].number > item.number:
                self._unsent.pop()

    # --- sending --------------------------------------------------------------------------------

    @property
    def should_send(self) -> bool:
        """True if `send` has work to do."""
        return bool(self._unsent) and not self._is_held_up

    def send(self) -> None:
        """Store the items that have been read. It blocks. A full system holds it up while its own runs make room."""
        if bulk := open_bulk.get():
            bulk.flush()
        while self.should_send:
            try:
                ids = self._sender.store_first(self._sends(), may_wait=not self._open)
            except (DidaError, InvalidValue) as problem:
                self._fail(self._take_unsent(), problem)
                continue
            self._is_held_up = not ids
            for id in ids:
                item = self._take_unsent()
                assert item.send is not None
                request, item.send = item.send.request, None
                item.run = Started(id, None if request.durable else request, result=self._result)
                item.run.is_stored = request.durable
                self._open[item.run] = item

    def _sends(self) -> list[Send]:
        """Return the first unsent items. An error is raised only when it is that of the very first."""
        sends: list[Send] = []
        for item in islice(self._unsent, MAX_RUNS):
            try:
                item.send = item.send or self._send_for(item)
            except (DidaError, InvalidValue):
                if not sends:
                    raise
                break
            sends.append(item.send)
        return sends

    def _send_for(self, item: _Item) -> Send:
        assert item.input is not None
        key = None if self._members.get("key") is None else f"{self._members['key']}:{item.number}"
        input = enqueuing.stored_input(self.talk, self.client._drive, item.input)
        request = self.talk.request(input, [self._function], key, "")
        check_send(request, has_key=request.retry)
        return Send(self.client, request, partial(enqueuing.connected_for, self._function), enqueuing.start_alone)

    def _take_unsent(self) -> _Item:
        item = self._unsent.popleft()
        assert item.input is not None
        self._unsent_size -= len(item.input.text)
        item.input = None
        return item

    # --- results --------------------------------------------------------------------------------

    @property
    def is_finished(self) -> bool:
        """True once all results have been taken."""
        return not self._items and not self._has_input

    @property
    def has_result(self) -> bool:
        """True if the next item has ended."""
        return bool(self._items) and self._items[0].has_ended

    def wait(self) -> Call[None]:
        """Wait a while for any item to end, or only look if there are inputs to read."""
        runs = list(islice(self._open, MAX_RUNS))
        ended = (yield from self._awaiter.some_ended(runs, 0.0 if self._room > 0 else inf)) if runs else {}
        for run, output in ended.items():
            item = self._open.pop(run)
            item.has_ended, item.output = True, output
        self._is_held_up = False

    def take_at_once(self) -> list[Any]:
        """Return the value of the next item in a list, if that needs no request. Raises as `take` does."""
        item = self._items[0]
        if item.problem is None and (item.output is None or PREFIX in item.output):
            return []
        self._items.popleft()
        try:
            if item.problem is not None:
                raise item.problem
            return [self._result.decode(item.output or "", f"result of run {item.run.id}")]
        except self._returned as problem:
            if problem is self._input_problem:
                raise
            return [problem]

    def take(self) -> Call[Any]:
        """Return the value of the next item, which has ended, or raise its error."""
        try:
            return (yield from calls.value(self.talk, self._items.popleft().run, None))
        except self._returned as problem:
            return problem

    def drive(self, call: Call[Any]) -> Any:
        """Return the result of a call, blocking."""
        return self.client._drive(follow_system(self.talk, self.client._drive, call))
