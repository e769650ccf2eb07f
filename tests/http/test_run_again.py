"""A run that is started with the `input` and the `input_form` of another makes the same call."""

import dida
from dida.base.permissions import EVERYTHING
from dida.http.api import match
from dida.http.exchange import Exchange, parsed
from dida.protocols.access.authentication import Caller
from tests.functions.support import Patch
from tests.functions.support import new as new


def test_the_unset_fields_of_the_first_run_stay_unset(new):
    @dida.task(name="update")
    def update(patch: Patch) -> dict:
        return patch.model_dump(exclude_unset=True)

    first = update.enqueue(Patch(price=3)).status()
    body = {"operators": ["update"], "input": first["input"], "input_form": first["input_form"]}
    route, words = match("POST", "", ("v1", "runs"))
    request = Exchange(new._talk, words, {}, None, parsed(route.body, body, "body"), None, Caller(EVERYTHING, "alice"))
    again = new._drive(route.answer(request)).fields["run"]
    assert again != first["run"]
    assert new.find(again).value() == {"price": 3}
