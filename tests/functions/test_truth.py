"""DIDA never asks a user's object for its truth, which may be false or undefined."""

import asyncio
from threading import Thread

import pytest

import dida
from dida.functions.flows.errors import causes
from dida.functions.resources import close_resources
from dida.worker.runner.code.import_threads import _module_of


class Column(list):
    def __bool__(self):
        raise ValueError("a column has no truth value")


class Collection(Column):
    def __call__(self):
        self.append("called")


class Prices:
    close = aclose = Column([1.5])


class Database:
    def __init__(self):
        self.close = Collection()


class Problems(Exception):
    def __len__(self):
        return 0


def plain(value):
    return dida.resource(lambda: value)()


def yielded(value):
    @dida.resource
    def make():
        yield value

    return make()


def awaited(value):
    @dida.resource
    async def make():
        return value

    return asyncio.run(make())


@pytest.mark.parametrize("use", [plain, yielded, awaited])
@pytest.mark.parametrize("kind", [Prices, Database, Column])
def test_a_resource_may_be_any_value(use, kind, capsys):
    value = kind()
    assert use(value) is value
    close_resources()
    assert not capsys.readouterr().err


def test_a_column_named_close_does_not_hide_the_method_aclose():
    closed = []

    class Feed:
        close = Column()

        async def aclose(self):
            closed.append(self)

    feed = plain(Feed())
    close_resources()
    assert closed == [feed]


def test_a_resource_is_made_again_after_a_false_exception():
    problems = [Problems()]

    @dida.resource
    async def make():
        if problems:
            raise problems.pop()
        return "made"

    async def use_twice():
        with pytest.raises(Problems):
            await make()
        return await make()

    assert asyncio.run(use_twice()) == "made"
    close_resources()


def test_a_false_exception_counts_as_a_cause():
    error = ValueError()
    error.__cause__ = cause = Problems()
    assert list(causes(error)) == [error, cause]


def test_a_threads_target_needs_no_truth():
    assert _module_of(Thread(target=Collection())) == __name__
