"""The blocks of `dida.task_options`, apart from any framework."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import dida
from dida.client.sending.task_options import current_options
from dida.errors import BadRequest


def test_an_inner_block_replaces_options_and_adds_tags():
    with dida.task_options(queue_key="a", tags={"x": "1", "y": "1"}, unique="u"):
        with dida.task_options(queue_key="b", tags={"y": "2"}, debounce="1m"):
            assert current_options() == {"queue_key": "b", "tags": {"x": "1", "y": "2"}, "unique": "u", "debounce": 60}
        with pytest.raises(KeyError), dida.task_options(tags=None, unique=None):  # noqa: PT012
            assert current_options() == {"queue_key": "a"}
            raise KeyError
        assert current_options() == {"queue_key": "a", "tags": {"x": "1", "y": "1"}, "unique": "u"}
    assert current_options() == {}


def test_threads_and_coroutines_have_their_own_options():
    async def send(key):
        with dida.task_options(queue_key=key):
            await asyncio.sleep(0)
            return current_options()["queue_key"]

    async def both():
        return await asyncio.gather(send("a"), send("b"))

    assert asyncio.run(both()) == ["a", "b"]
    with ThreadPoolExecutor(1) as thread:
        thread.submit(current_options).result()
        with dida.task_options(queue_key="a"):
            assert thread.submit(current_options).result() == {}


@pytest.mark.parametrize(
    ("options", "kind", "text"),
    [
        ({"queue": "mail"}, TypeError, "no run option queue: choose from queue_key, tags, unique"),
        ({"queue_key": 7}, BadRequest, "invalid queue_key"),
        ({"tags": {"customer": 7}}, BadRequest, "invalid tags"),
        ({"tags": {"task_id": "a"}}, BadRequest, "task_id is reserved"),
        ({"tags": {f"t{n}": "" for n in range(20)}}, BadRequest, "at most 19 tags"),
        ({"unique": "u", "debounce": "soon"}, BadRequest, "debounce"),
        ({"debounce": 1}, BadRequest, "debounce needs a unique key"),
        ({"unique": "u", "max_wait": 1}, BadRequest, "max_wait needs debounce"),
    ],
)
def test_a_mistake_is_refused_at_the_with(options, kind, text):
    with pytest.raises(kind, match=text), dida.task_options(**options):
        pytest.fail("the block was entered")
    assert current_options() == {}
