"""A decorator between a task's and `@db.transaction` either keeps the receipt or is refused."""

from types import SimpleNamespace

import pytest
from celery import Celery

import dida
from tests.sql.support.sql_steps import keys, once

pytestmark = once
for_each_task_decorator = pytest.mark.parametrize("task", ["dida.operator(name='credit')", "celery_task"])

DECORATORS = """
import functools

REGISTRY = {}

class in_attribute:
    def __call__(self, function):
        self.function = function
        def wrapper(*args, **kwargs):
            return self.function(*args, **kwargs)
        return wrapper

def in_default(function):
    def wrapper(*args, _function=function, **kwargs):
        return _function(*args, **kwargs)
    return wrapper

def in_partial(function):
    bound = functools.partial(function)
    def wrapper(*args, **kwargs):
        return bound(*args, **kwargs)
    return wrapper

def renamed(function):
    def wrapper(cents):
        return function(cents)
    wrapper.__name__ = function.__name__
    return wrapper

def in_registry(function):
    REGISTRY["credit"] = function
    def wrapper(cents):
        return REGISTRY["credit"](cents)
    return wrapper

def without_attributes(function):
    return functools.wraps(function, updated=())(lambda cents: function(cents))
"""
CREDIT = """
{scope}:
    @{task}
    @{decorator}
    @db.transaction
    def credit(cents):
        db.current().insert("accounts", id=cents, cents=cents)
        return cents
    defined.append(credit)
"""
STATIC_HELPER = """
class Accounts:
    @staticmethod
    @db.transaction
    def credit(cents):
        return cents

def operator_that_calls(helper):
    @dida.operator
    def pay(cents: int) -> int:
        return helper(cents)
    return pay

pay = operator_that_calls(Accounts.credit)
"""


@pytest.fixture
def app():
    with Celery(set_as_current=False) as app:
        app.conf.broker_transport = "dida.celery:Transport"
        yield app


@pytest.fixture
def define(db, app):
    def define(task, decorator, is_local=False):
        names = {"__name__": "shop", "dida": dida, "db": db, "defined": []}
        names["celery_task"] = app.task(name="credit", shared=False)
        names["django_task"] = lambda function: SimpleNamespace(func=function, name="credit", aenqueue=None)
        scope = "@(lambda create: create())\ndef create()" if is_local else "if True"
        exec(DECORATORS + CREDIT.format(scope=scope, task=task, decorator=decorator), names)
        return names["defined"][0]

    return define


@for_each_task_decorator
@pytest.mark.parametrize("decorator", ["in_attribute()", "in_default", "in_partial", "renamed"])
def test_a_wrapper_that_holds_the_function_is_refused_at_once(define, dida_client, task, decorator):
    with pytest.raises(TypeError, match=r"credit.*functools\.wraps"):
        dida_client.submit(define(task, decorator, is_local=True), 5)


@for_each_task_decorator
def test_any_other_wrapper_fails_its_step_before_the_sql(db, define, dida_client, task):
    credit = define(task, "in_registry")
    assert "functools.wraps" in dida_client.submit(credit, 5).outcome().reason
    assert credit(6) == 6
    assert db.rows("SELECT cents FROM accounts") == [(6,)]


@for_each_task_decorator
def test_a_wrapper_that_only_names_what_it_wraps_keeps_the_receipt(db, define, dida_client, task):
    assert dida_client.call(define(task, "without_attributes"), 5) == 5
    assert len(keys(db)) == 1


@pytest.mark.parametrize("task", ["dida.operator", "celery_task", "in_attribute()", "in_registry"])
def test_a_call_from_another_task_is_an_ordinary_transaction(db, define, app, dida_client, task, caplog):
    credit = define(task, "without_attributes")

    @app.task(name="caller", shared=False)
    def caller(*args):
        return credit(*args)

    assert dida_client.call(caller, 5) == 5
    assert "credit has no receipt" in caplog.text
    assert keys(db) == []


def test_a_hidden_mark_is_found_in_a_task_that_does_not_know_its_definition(define, dida_client):
    credit = define("django_task", "in_registry")

    @dida.operator
    def execute_task() -> int:
        return credit.func(5)

    assert "functools.wraps" in dida_client.submit(execute_task).outcome().reason


def test_a_helper_may_belong_to_a_class(db, dida_client, caplog):
    names = {"__name__": "shop", "dida": dida, "db": db}
    exec(STATIC_HELPER, names)
    assert dida_client.call(names["pay"], 5) == 5
    assert "credit has no receipt" in caplog.text
