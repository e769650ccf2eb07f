"""A send that waits for a commit leaves once, and never after a rollback."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import dida
from dida.client.sending import commit_hooks, enqueuing
from dida.client.sending.commit_hooks import DeferredSend
from dida.errors import Unavailable


class Transaction:
    """What the hooks use of a Django connection that is inside `atomic`."""

    alias, commit_on_exit, atomic_blocks = "default", True, (SimpleNamespace(_from_testcase=False),)

    def __init__(self):
        self.run_on_commit = []

    def on_commit(self, hook):
        self.run_on_commit.append((set(), hook, False))

    def commit(self):
        while self.run_on_commit:
            self.run_on_commit.pop(0)[1]()


def deferred(transaction, send):
    (waiting := DeferredSend(send)).wait_for([transaction])
    return waiting


def test_a_run_that_was_asked_about_is_not_sent_again():
    transaction, send = Transaction(), Mock()
    waiting = deferred(transaction, send)
    waiting.send_now("run")
    transaction.commit()
    waiting.send_now("run")
    send.assert_called_once()


def test_an_early_send_that_has_failed_is_repeated_at_the_commit():
    transaction, send = Transaction(), Mock(side_effect=[Unavailable("no leader"), None])
    with pytest.raises(Unavailable):
        deferred(transaction, send).send_now("run")
    transaction.commit()
    assert send.call_count == 2


def test_a_savepoint_around_a_bulk_block_drops_its_sends():
    transaction, sent = Transaction(), []
    deferred(transaction, lambda: sent.append("before"))
    with dida.bulk():
        for _ in range(2):
            deferred(transaction, lambda: sent.append("inside"))
    del transaction.run_on_commit[1:]  # the rollback
    transaction.commit()
    assert sent == ["before"]


@dida.task
def nothing() -> None: ...


def test_a_transaction_asks_about_each_queue_of_its_native_tasks(dida_client, monkeypatch):
    """A queue that is refused only at the commit would lose its task."""
    transaction, asked = Transaction(), []
    monkeypatch.setattr(commit_hooks, "connections_in_transaction", lambda: [transaction])
    monkeypatch.setattr(enqueuing, "check_can_send", lambda client, queue: asked.append(queue))
    for queue in ("mail", "reports") * 2:
        nothing.options(queue=queue).enqueue()
    assert asked == ["mail", "reports"]
