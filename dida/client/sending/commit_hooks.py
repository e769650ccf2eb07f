"""Defers a send until this thread's Django transactions have committed, since a worker cannot see their rows before."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from contextlib import nullcontext
from functools import partial
from itertools import groupby
from threading import RLock
from typing import Any
from weakref import WeakSet

from dida.client.sending.open_transactions import connections_in_transaction, own_savepoint
from dida.errors import NoSuchRun
from dida.functions.origin import OpenBulk, bulk_for_send


class DeferredSend:
    """A send that waits for one or more commits.

    `result` is what the sender has got for it. `target` names the system and the queue to which it will go.
    """

    def __init__(self, send: Callable[[], object], result: Any = None, target: Hashable = None) -> None:
        self.result = result
        self.target = target
        self.uncommitted = 0
        self._send: Callable[[], object] | None = send
        self._sending = RLock()
        self._hooks: WeakSet[_Hook] = WeakSet()
        """The hooks that may still be called. Django tells nobody of a rollback, but drops its hooks."""

    def wait_for(self, connections: list[Any], target_check: Callable[[], object] | None = None) -> None:
        """Send once the transactions of these connections have committed.

        `target_check` is called first, unless the transaction has already deferred a send to the same target. It raises
        if the send would fail now, so that the transaction can still be rolled back.
        """
        if target_check and not any(each.target == self.target for each in deferred_sends(connections[0])):
            target_check()
        block = bulk_for_send() if len(connections) == 1 else None
        for connection in connections:
            connection.on_commit(hook := _Hook(self, block))
            self._hooks.add(hook)
            self.uncommitted += 1
            if block is not None:
                block.at_exit.setdefault(connection.alias, partial(_batch_hooks, connection, block))

    def on_commit(self, hook: _Hook) -> None:
        """Count the commit for which a hook has waited, and send after the last one."""
        if hook in self._hooks:
            self._hooks.remove(hook)
            self.uncommitted -= 1
            if not self.uncommitted:
                self._send_once()

    def send_now(self, run: str) -> None:
        """Send before the commit, because somebody asks about the run. Raises NoSuchRun after a rollback."""
        if self._send is not None and len(self._hooks) < self.uncommitted:
            raise NoSuchRun(run, "it was not sent: its transaction was rolled back, or an earlier commit hook failed")
        self._send_once()

    def _send_once(self) -> None:
        with self._sending:
            send, self._send = self._send, None  # in a test the task runs at once, and may ask about its own run
            try:
                if send is not None:
                    send()
            except BaseException:
                self._send = send
                raise


class _Hook:
    """The commit hook of one deferred send on one connection."""

    def __init__(self, send: DeferredSend, block: OpenBulk | None) -> None:
        self.send = send
        self.block = block
        self.batch: list[_Hook] = []
        """The following hooks, whose sends leave in one batch with this one."""

    def __call__(self) -> None:
        from dida.client.sending.bulk import bulk  # a sender outside a transaction does without

        batch, self.batch = self.batch, []
        with bulk() if batch else nullcontext():
            for hook in (self, *batch):
                hook.send.on_commit(hook)


def _batch_hooks(connection: Any, block: OpenBulk) -> None:
    """Join the hooks of a `dida.bulk` block that is ending. Its savepoints have ended too, so they now share one fate.

    Other hooks keep their places between them.
    """
    hooks = (hook for _, hook, _ in connection.run_on_commit)
    for is_own, neighbours in groupby(hooks, lambda hook: isinstance(hook, _Hook) and hook.block is block):
        if is_own:
            first, *others = neighbours
            first.batch = others


def deferred_sends(connection: Any) -> Iterator[DeferredSend]:
    """Yield the sends that wait for a connection's transaction, newest first."""
    hooks = (hook for _, hook, _ in reversed(connection.run_on_commit))
    return (hook.send for hook in hooks if isinstance(hook, _Hook))


def committing_connections() -> list[Any]:
    """Return the connections for whose commit a send waits by default.

    That leaves out a test's own transaction, and one that is committed by hand, which Django cannot see.
    """
    return [each for each in connections_in_transaction() if each.commit_on_exit and own_savepoint(each) != ""]


def defer_by_default(send: DeferredSend, target_check: Callable[[], object] | None) -> bool:
    """Let a send wait for the `committing_connections`. Return False if there are none."""
    if not (connections := committing_connections()):
        return False
    send.wait_for(connections, target_check)
    for connection in connections:
        _commit_at_release(connection)
    return True


def _commit_at_release(connection: Any) -> None:
    """In a `TestCase`, which never commits, let the end of the code's own `atomic` block count as the commit."""
    savepoint = own_savepoint(connection)

    def release(released: str) -> None:
        type(connection).savepoint_commit(connection, released)
        if released == savepoint:
            del connection.savepoint_commit
            for entry in list(connection.run_on_commit):  # a rollback has removed its hooks
                savepoints, hook, _ = entry
                if savepoint in savepoints and isinstance(hook, _Hook):
                    connection.run_on_commit.remove(entry)  # or captureOnCommitCallbacks would count it again
                    hook()

    if savepoint:
        connection.savepoint_commit = release
