"""A remote command runs once, in order, and within bounds."""

from threading import Event
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from dida.base.permissions import Permission
from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.control import MAX_JSON_CHARACTERS, AwaitCommand, Broadcast, CollectReplies, StartCommand
from dida.protocols.wire.messages import No
from dida.worker.core.effects import RunnerLost
from dida.worker.runner import messages as m
from dida.worker.runner.commands import MAX_WAITING_COMMANDS, CommandThread
from dida.worker.server.commands import MAX_CACHED_COMMANDS, Commands


class Worker:
    def __init__(self):
        self.clock = Clock()
        self.running = []
        self.commands = Commands(self.clock, self.run)

    def run(self, request):
        self.running.append(Deferred())
        return self.running[-1]

    def start(self, id):
        self.commands.start(StartCommand(str(id), "forget"))

    def ask(self, id):
        outcomes = []
        Deferred.fromCoroutine(self.commands.reply(AwaitCommand(str(id), 1.0))).addBoth(outcomes.append)
        return outcomes


def test_a_repeated_command_runs_once_and_its_reply_can_be_awaited():
    worker = Worker()
    worker.start("a")
    worker.start("a")
    early = worker.ask("a")
    worker.clock.advance(1)
    later = worker.ask("a")
    worker.running[0].callback("7")
    worker.start("a")
    assert (early, later[0].object, len(worker.running)) == ([No()], {"reply": "7"}, 1)
    assert not worker.clock.getDelayedCalls()


def test_a_command_that_loses_its_process_is_not_repeated():
    worker = Worker()
    worker.start("a")
    worker.running[0].errback(RunnerLost("ended its process"))
    assert "forget ended its process" in str(worker.ask("a")[0].value)
    assert len(worker.running) == 1


def test_waiting_and_finished_commands_are_bounded():
    worker = Worker()
    for id in range(MAX_CACHED_COMMANDS):
        worker.start(id)
        worker.running[-1].callback("null")
    for id in range(MAX_WAITING_COMMANDS):
        worker.start(f"slow {id}")
    with pytest.raises(Unavailable, match="behind a slow one"):
        worker.start("one more")
    assert worker.ask(0)[0].check(BadRequest)
    worker.commands.stop()


def test_the_thread_keeps_the_order_and_says_when_a_fork_is_safe():
    may_return = Event()
    sent = []

    def on_command(name, arguments):
        may_return.wait(60)
        if name == "exit":
            raise SystemExit
        return arguments

    thread = CommandThread(SimpleNamespace(send=sent.append), SimpleNamespace(on_command=on_command))
    for id, (name, arguments) in enumerate([("exit", ""), ("long", "1" * (MAX_JSON_CHARACTERS + 1)), ("echo", "1")]):
        thread.submit(m.Command(id, name, arguments))
    assert not thread.has_ended(0)
    may_return.set()
    assert thread.has_ended(60)
    assert [type(each) for each in sent] == [m.Refused, m.Refused, m.Answered]


def test_a_viewer_can_neither_send_a_command_nor_read_its_reply():
    assert {Broadcast.permission, CollectReplies.permission} == {Permission.RUNNER}
    assert {StartCommand.permission, AwaitCommand.permission} == {Permission.NODE}
