"""The option `rate` of `@dida.operator`."""

import pytest

import dida
from dida.functions.definition import definition_of, may_run_ahead
from dida.protocols.wire.specs import TaskSpec
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.server.listing import names_in_folder

OPERATORS = """
import dida

LIMIT = 2 * 3

@dida.operator(rate=LIMIT)
def limited() -> None: ...

@dida.operator
def free() -> None: ...

class Interest:
    rate = 0.05
    def configure_storage(self, storage): ...
    def process_record(self, meta, input, previous): ...
"""


def operator(**options):
    return dida.operator(lambda: None, name="call", **options)


@pytest.mark.parametrize(("rate", "expected"), [("5/s", 5), ("30/m", 0.5), (2, 2), (0.1, 0.1), (None, 0)])
def test_a_rate_is_a_text_or_a_number_per_second(rate, expected):
    assert definition_of(operator(rate=rate)).spec.rate == expected


@pytest.mark.parametrize("rate", ["fast", "", "0/s", 0, -1, True, float("nan"), float("inf"), [5]], ids=repr)
def test_any_other_rate_is_refused(rate):
    with pytest.raises(TypeError, match=r'rate of call must be a text such as "5/s"'):
        operator(rate=rate)


def test_an_atomic_step_with_a_rate_does_not_run_ahead():
    assert may_run_ahead(operator(atomic=True))
    assert not may_run_ahead(operator(atomic=True, rate=1))


def test_a_folder_imports_a_file_for_its_rates_and_a_class_has_none(tmp_path):
    (tmp_path / "rated.py").write_text(OPERATORS)
    folder = OperatorFolder(str(tmp_path))
    assert not names_in_folder(folder, (), detail=False).specs["limited"].is_complete
    folder.complete(["limited"])
    specs = names_in_folder(folder, (), detail=False).specs
    assert (specs["limited"], specs["Interest"]) == (TaskSpec(rate=6), TaskSpec())


def test_the_fixture_spaces_the_starts(dida_client):
    @dida.operator(rate="1/h")
    def hourly() -> None: ...

    first, second = dida_client.submit(hourly), dida_client.submit(hourly)
    assert (first.status().phase, second.status().phase) == ("done", "queued")
    dida_client.advance(3700)
    assert second.status().phase == "done"
