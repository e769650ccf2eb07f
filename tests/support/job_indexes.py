"""Compares the ledger's indexes of runs with a scan of all its rows."""

from dida.protocols.wire.records import short_id
from dida.scheduler.executions.archived import position
from dida.scheduler.ledger.store.job_index import SECTIONS, task_id_of
from dida.scheduler.ledger.store.origins import source_of
from dida.scheduler.ledger.store.rows import ENDED

NEWEST = (2**80, "")


def sender_of(job):
    return job.call.sent_by if job.call else ""


def check_indexes(jobs):
    """Assert that every lookup finds what a scan finds, in the same order."""
    index, rows = jobs.index, sorted(jobs.all.values(), key=lambda job: -job.number)
    ended = [job for job in rows if job.phase in ENDED]
    opened = sorted(set(rows) - set(ended), key=lambda job: position(job.start, job.id), reverse=True)
    assert list(index.with_prefix("")) == sorted(rows, key=lambda job: job.id)
    assert list(index.by_number(SECTIONS)) == rows
    assert list(index.open_by_start(SECTIONS, NEWEST)) == opened
    assert index.ended() == ended
    assert set(index.retried) <= set(opened)

    for section in SECTIONS:
        inside = [job for job in rows if (job.phase, bool(job.parent)) == section]
        assert list(index.by_number([section])) == inside
        assert list(index.open_by_start([section], NEWEST)) == [job for job in opened if job in inside]
    for sender in set(map(sender_of, rows)) - {""}:
        assert index.sent_by(sender, with_open=True) == [job for job in rows if sender_of(job) == sender]
        assert index.sent_by(sender, with_open=False) == [job for job in ended if sender_of(job) == sender]
        assert list(index.open_sent_by(sender, NEWEST)) == [job for job in opened if sender_of(job) == sender]
        assert index.epilogues_of(sender) == [job for job in reversed(rows) if source_of(job) == sender]
    for task in set(map(task_id_of, rows)) - {""}:
        assert set(index.with_task_id(task)) == {job for job in rows if task_id_of(job) == task}
    for flow in {job.parent for job in rows} - {""}:
        assert index.ended_calls_of(flow) == [job for job in reversed(ended) if job.parent == flow]
    for job in rows:
        assert job in index.with_prefix(short_id(job.id))

    for history in jobs.flows.histories.values():
        assert history.open_waits == {number: it for number, it in history.open.items() if it.kind == "wait"}
