"""Restoring the subclass of a generic record never costs its fields their types."""

from dataclasses import dataclass
from datetime import date
from typing import Generic, TypeVar

import dida

T = TypeVar("T")
DAY = date(2026, 3, 28)


@dataclass
class Box(Generic[T]):
    content: T

    def label(self) -> str:
        return "plain"


@dataclass
class Gift(Box[T]):
    def label(self) -> str:
        return "gift"


@dataclass
class Voucher(Box[date]):
    def label(self) -> str:
        return "voucher"


@dida.task
def echo_day(box: Box[date]) -> Box[date]:
    return box


@dida.task
def echo_number(box: Box[int]) -> Box[int]:
    return box


def test_a_field_keeps_the_type_that_the_annotation_gives_it(dida_client):
    assert echo_day.enqueue(Gift(DAY)).value().content == DAY


def test_the_subclass_is_restored_if_its_fields_arrive_whole(dida_client):
    assert echo_day.enqueue(Voucher(DAY)).value() == Voucher(DAY)
    assert echo_number.enqueue(Gift(1)).value() == Gift(1)
