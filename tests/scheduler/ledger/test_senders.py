"""Which senders a commit waits for."""

from dida.scheduler.ledger.leading.senders import LOOP_SECONDS, Senders


def commit(senders, now, *names, meanwhile=()):
    """Commit the runs of these senders, and return whom the next commit waits for."""
    for name in names:
        senders.on_send(name, now)
    batch = senders.take_batch()
    for name in meanwhile:
        senders.on_send(name, now)
    senders.on_answered(batch, now)
    return set(senders.expected)


def test_senders_are_awaited_once_they_have_come_back_at_once():
    senders = Senders()
    assert commit(senders, 0.0, "a", "b") == set()
    assert commit(senders, 0.001, "a", "b") == {"a", "b"}
    senders.on_send("a", 0.002)
    assert senders.expected == {"b"}


def test_a_lone_sender_is_never_awaited():
    senders = Senders()
    assert [commit(senders, n / 1000, "a") for n in range(5)] == [set()] * 5


def test_a_held_sender_waits_for_one_in_a_loop():
    senders = Senders()
    commit(senders, 0.0, "a")
    assert commit(senders, 0.001, "a", meanwhile="b") == {"a"}


def test_senders_that_pause_are_not_awaited_and_are_forgotten():
    senders = Senders()
    assert [commit(senders, n * 1.1 * LOOP_SECONDS, "a", "b", n) for n in range(5)] == [set()] * 5
    assert len(senders._answered_at) == 3


def test_another_waiter_ends_the_wait_and_prevents_it_until_its_commit_begins():
    senders = Senders()
    commit(senders, 0.0, "a", "b")
    assert commit(senders, 0.001, "a", "b")
    senders.on_other_waiter()
    assert not senders.expected

    senders.on_send("a", 0.002)
    senders.on_send("b", 0.002)
    batch = senders.take_batch()
    senders.on_other_waiter()
    senders.on_answered(batch, 0.002)
    assert not senders.expected
    assert commit(senders, 0.003, "a", "b") == {"a", "b"}
