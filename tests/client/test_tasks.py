"""What `@dida.task` makes of a function."""

import asyncio
import functools
import inspect
import math
import pickle  # noqa: TID251 - only what this test has pickled

import pytest

import dida
from dida.client.sending.tasks import METHODS
from dida.functions.definition import definition_of, definitions_in, registered
from dida.worker.runner.code.decorated import roughly
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.code.mistakes import direct_calls_in
from dida.worker.runner.code.names import Names
from dida.worker.runner.policy import DEFAULT_TIMEOUT, NO_TIMEOUT, policy_of


@dida.task
def add(first: int, second: int = 1) -> int:
    """Add two numbers."""
    return first + second


@dida.task(name="Later", retries=2)
async def later(number: int) -> int:
    return number


@dida.flow
async def total(flow: dida.Flow, number: int) -> int:
    return await flow.call(add, number)


def passing(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize("function", [add, later, total])
def test_it_is_a_real_function_with_methods(function):
    assert inspect.isfunction(function)
    assert inspect.iscoroutinefunction(function) == (function is not add)
    assert pickle.loads(pickle.dumps(function)) is function
    assert [name for name in METHODS if inspect.iscoroutinefunction(getattr(function, name))] == ["aenqueue", "afind"]


def test_a_direct_call_is_an_ordinary_call():
    assert (add(1, second=2), asyncio.run(later(3))) == (3, 3)
    assert (add.__name__, add.__doc__) == ("add", "Add two numbers.")
    assert str(inspect.signature(add)) == "(first: int, second: int = 1) -> int"


def test_a_task_that_is_pickled_by_value_keeps_its_methods(dida_client):
    cloudpickle = pytest.importorskip("cloudpickle")

    @dida.task
    def local(number: int) -> int:
        return -number

    assert cloudpickle.loads(cloudpickle.dumps(local)).enqueue(1).value() == -1


def test_it_takes_the_options_of_an_operator():
    definition = definition_of(later)
    assert (definition.name, policy_of(definition, None).retries) == ("Later", 2)
    assert definition_of(dida.task(lambda: 1, name="Given")).name == "Given"
    with pytest.raises(TypeError, match=r"dida\.task has no option delay: choose from name, "):
        dida.task(delay=5)
    with pytest.raises(TypeError, match=r"dida\.task is for functions"):
        dida.task("name")


@pytest.mark.parametrize(
    ("decorator", "own", "of_worker", "expected"),
    [
        (dida.task, {}, None, (NO_TIMEOUT, False)),
        (dida.task, {}, 9, (9, False)),
        (dida.task, {"timeout": 5}, 9, (5, True)),
        (dida.task, {"timeout": math.inf}, 9, (NO_TIMEOUT, True)),
        (dida.operator, {}, None, (DEFAULT_TIMEOUT, False)),
    ],
)
def test_a_task_has_no_time_limit_unless_it_or_the_worker_sets_one(decorator, own, of_worker, expected):
    policy = policy_of(definition_of(decorator(lambda: 1, name="Step", **own)), of_worker)
    assert (policy.timeout, policy.has_own_timeout) == expected


def test_the_default_deadline_of_a_run_does_not_end_a_task():
    assert policy_of(definition_of(add), None).declared


def test_an_operator_gets_no_methods():
    assert not any(hasattr(dida.operator(lambda: 1, name="Step"), name) for name in METHODS)


def test_a_star_import_does_not_replace_the_task_of_django():
    names = {"task": "Django's"}
    exec("from dida import *", names)
    assert (names["task"], names["flow"]) == ("Django's", dida.flow)


def test_a_decorator_above_keeps_the_methods(dida_client):
    assert passing(add).enqueue(2).value() == 3


def test_a_task_that_wraps_another_sends_itself(dida_client):
    outer = dida.task(name="Outer")(passing(add))
    assert [step.operator for step in outer.enqueue(2).result().steps] == ["Outer"]
    assert [step.operator for step in add.enqueue(2).result().steps] == ["add"]


def test_a_flow_keeps_an_attribute_that_its_author_has_set():
    async def own(flow: dida.Flow) -> None: ...

    own.options = {"colour": "red"}
    assert dida.flow(own).options == {"colour": "red"}


def test_an_application_finds_its_tasks():
    token = registered.set(found := [])
    try:
        function = dida.task(lambda: 1, name="Step")
    finally:
        registered.reset(token)
    assert found == [definition_of(function)]
    assert definitions_in(inspect.getmodule(add))["Later"] is definition_of(later)


def test_a_folder_finds_its_tasks_without_running_the_file(tmp_path):
    text = "import dida\nfrom dida import task\n@dida.task\ndef one(): ...\n@task(name='Two')\ndef two(): ...\n1 / 0\n"
    (tmp_path / "steps.py").write_text(text)
    (tmp_path / "other.py").write_text("from django.tasks import task\n@task\ndef three(): ...\n")
    assert set(OperatorFolder(str(tmp_path)).operators()) == {"one", "Two"}
    assert list(roughly(text + "(")) == ["one", "two"]


def test_a_flow_takes_its_name_with_or_without_a_call(dida_client):
    async def body(flow: dida.Flow) -> int:
        return 1

    assert definition_of(dida.flow(body, name="First")).name == "First"
    assert definition_of(dida.flow(name="Second")(body)).name == "Second"
    assert dida.flow()(body).enqueue().value() == 1


def test_a_flow_that_calls_a_task_directly_is_found_without_running_it(tmp_path):
    flows = "@dida.flow\nasync def inner(flow): ...\n@dida.flow\nasync def outer(flow):\n    one()\n    inner(flow)\n"
    (tmp_path / "steps.py").write_text("import dida\n@dida.task\ndef one(): ...\n" + flows)
    folder = OperatorFolder(str(tmp_path))
    folder.scan()
    (file,) = folder.files.values()
    (text,) = direct_calls_in(file, Names([file]))
    assert "the flow outer calls the task one directly" in text
