"""`expected=`: which failures are marked, and what follows from the mark."""

import pytest

import dida
from dida.errors import BadRequest
from dida.protocols.wire.history import DeleteRuns
from dida.scheduler.executions import kept_run
from dida.testing import local_client


class SoldOut(Exception):
    pass


class Reserved(SoldOut):
    pass


@pytest.fixture
def d():
    with local_client() as client:
        yield client


def raising(problem, attempts=None, **options):
    @dida.operator(**options)
    def book(seat: int) -> None:
        (attempts if attempts is not None else []).append(seat)
        raise problem

    return book


def is_marked(run):
    assert run.outcome().state == "failed"
    return bool(run.status().expected)


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize(
    ("problem", "options", "marked", "count"),
    [
        (SoldOut(), {}, True, 1),
        (Reserved(), {"retry_on": Exception}, True, 1),
        (SoldOut(), {"retry_on": SoldOut}, True, 3),
        (Reserved(), {"retry_on": Reserved}, True, 3),
        (KeyError(), {}, False, 3),
        (ExceptionGroup("", [SoldOut(), Reserved()]), {}, True, 1),
        (ExceptionGroup("", [SoldOut(), KeyError()]), {}, False, 3),
    ],
)
def test_an_expected_error_is_marked_and_retried_only_if_retry_on_names_it(d, durable, problem, options, marked, count):
    attempts = []
    run = d.options(durable=durable).submit(raising(problem, attempts, expected=SoldOut, retries=2, **options), 7)
    assert (is_marked(run), len(attempts)) == (marked, count)
    assert d.system.durable.executions.outcomes.totals["expected"] == marked
    assert [bool(each.expected) for each in d.runs().runs] == [marked]
    assert len(d.runs(expected=False).runs) == len(d.runs(cause=run.status().cause).runs) == (not marked)
    assert len(d.runs(cause=run.status().cause, expected=True).runs) == 1


def test_a_broad_class_does_not_hide_invalid_arguments(d):
    d.submit(raising(SoldOut(), expected=Exception), 7).outcome()
    assert not is_marked(d.submit("book", "no number"))


def test_anything_but_exception_classes_is_refused():
    with pytest.raises(TypeError, match="expected of book must be an exception class"):
        raising(SoldOut(), expected="SoldOut")


def test_the_hook_is_called_and_told(d):
    heard = []

    def tell(failure: dida.Failure) -> None:
        heard.append(failure.expected)

    for problem in (SoldOut(), KeyError()):
        d.submit(raising(problem, expected=SoldOut, on_failure=tell), 7).outcome()
        d.advance(1)
    assert heard == [True, False]


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize(
    ("how", "marked"), [("passes", True), ("compensates", True), ("raises", False), ("fails to compensate", False)]
)
def test_a_flow_is_marked_if_nothing_else_has_gone_wrong(d, how, marked, atomic):
    book = raising(SoldOut(), expected=SoldOut, atomic=atomic)

    @dida.operator
    def charge(amount: int) -> int:
        return amount

    @dida.operator
    def refund(amount: int) -> None:
        assert how == "compensates"

    @dida.flow
    async def inner(flow: dida.Flow) -> None:
        await flow.call(book, 7)

    @dida.flow
    async def order(flow: dida.Flow) -> None:
        if "compensate" in how:
            await flow.call(charge, 5)
            flow.on_failure(refund, 5)
        try:
            await flow.call(inner)
        except dida.StepFailed as failed:
            if how == "raises":
                raise SoldOut from failed
            raise

    assert is_marked(d.submit(order)) == marked


def test_a_plain_run_keeps_its_mark_on_disk(d):
    run = d.submit(raising(SoldOut(), expected=SoldOut), 7)
    text = kept_run.encoded(kept_run.kept(d.system.durable.executions[run.id]))
    assert kept_run.restored(kept_run.decoded(text), 0.0).failure.expected


def test_a_deletion_can_spare_expected_errors(d):
    kept = d.submit(raising(SoldOut(), expected=SoldOut), 7)
    d.submit(raising(KeyError()), 7)
    assert not DeleteRuns(all=True, expected=False).is_everything
    with pytest.raises(BadRequest, match="no filter"):
        d.delete_runs(expected=True)
    assert d.delete_runs(all=True, expected=False) == 1
    assert [each.run for each in d.runs().runs] == [kept.id]
