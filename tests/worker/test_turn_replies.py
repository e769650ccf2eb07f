"""A turn's reply on its way from a runner, through the worker, to the scheduler."""

import json
from unittest.mock import Mock

import msgspec
import pytest

from dida.protocols.wire.flows import Command, Turn, Turned
from dida.protocols.wire.grammar import unstructure
from dida.worker.hosts.child import decode_message
from dida.worker.runner import messages as m
from dida.worker.server.versions import Versions

PRINTED = [("info", "hello")]


def through_pipe(turned):
    return decode_message(msgspec.json.encode(m.TurnTaken(7, turned)))


def test_the_scheduler_gets_neither_the_printed_lines_nor_empty_fields():
    versions, turn = Mock(), Turn("r", "flow")
    taken = through_pipe(Turned([Command("call", "a")], warnings=[], outputs=[], printed=PRINTED))
    reply = Versions.reply_to(versions, turn, taken.turned)
    assert json.loads(json.dumps(unstructure(reply.object))) == {"commands": [{"kind": "call", "name": "a"}]}
    assert versions._operators.log.of_turn.call_args.args[1].printed == PRINTED


def test_an_invalid_reply_is_the_problem_of_its_flow_and_not_of_the_runner():
    taken = through_pipe(Turned([Command("raise", error=("Error", 5))], time=3.0, printed=PRINTED))
    assert taken.turned.problem.startswith("could not be run (bad-request: unexpected reply: expected ")
    assert (taken.id, taken.turned.commands, taken.turned.time, taken.turned.printed) == (7, (), 3.0, PRINTED)


def test_any_other_invalid_message_is_refused():
    with pytest.raises(msgspec.DecodeError):
        decode_message(msgspec.json.encode(m.Answered(7, 5)))
