"""Filters what nodes tell the gateway about sensitive runs, since they answer it as they would a runner."""

from __future__ import annotations

from typing import Any, TypeVar

from msgspec.structs import replace

from dida.base.permissions import Permission, account_refusal
from dida.client.requests.conversation import Ask, Call
from dida.errors import FORBIDDEN
from dida.protocols.gate import Caller
from dida.protocols.wire.messages import Error, Reply
from dida.protocols.wire.sensitive import for_viewer, with_errors_hidden, without_arguments

T = TypeVar("T")


def filtered(call: Call[T], caller: Caller, with_arguments: bool = False, with_errors: bool = False) -> Call[T]:
    """Return a call that learns only what its caller may. Even a runner's pages get no arguments or error messages."""
    try:
        effect = next(call)
        while True:
            try:
                result: Any = _refusal(effect, caller) or (yield effect)
            except BaseException as problem:  # noqa: BLE001 - the call handles it, or raises it again
                effect = call.throw(problem)
            else:
                if isinstance(effect, Ask):
                    result = _shown(result if with_errors else with_errors_hidden(result), caller, with_arguments)
                effect = call.send(result)
    except StopIteration as end:
        value: T = end.value
        return value


def _refusal(effect: object, caller: Caller) -> Error | None:
    """Refuse an admin's request for an account without that role. The nodes would take it for the owner's."""
    is_for_admins = isinstance(effect, Ask) and effect.request.permission is Permission.ADMIN
    if is_for_admins and caller.account and Permission.ADMIN not in caller.granted:
        return Error(FORBIDDEN, (account_refusal(caller.account, Permission.ADMIN),))
    return None


def _shown(reply: Reply, caller: Caller, with_arguments: bool) -> Reply:
    if Permission.RUNNER not in caller.granted:
        return for_viewer(reply)
    if not with_arguments and reply.object.get("sensitive") and "steps" in reply.object:
        return replace(reply, object=without_arguments(reply.object))
    return reply
