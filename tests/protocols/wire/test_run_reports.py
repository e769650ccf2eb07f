"""The public result classes have the fields that the wire declares."""

import pytest

from dida.client.results import ChildPage, RunInfo, RunStatus, StepInfo
from dida.protocols.wire.run_reports import ListedRun, RunReport, ShownStep, TreeReply, read_report


@pytest.mark.parametrize(
    ("public", "wire"), [(RunStatus, RunReport), (RunInfo, ListedRun), (StepInfo, ShownStep), (ChildPage, TreeReply)]
)
def test_a_result_class_offers_each_field_of_its_reply(public, wire):
    methods = set(dir(dict))  # a field with such a name is read by its key
    assert set(public.__annotations__) == set(wire.__struct_fields__) - methods


def test_a_field_of_a_later_release_is_ignored():
    assert read_report({"run": "r1", "colour": "red"}).run == "r1"
