"""Tags and the deletion of runs, in `dida_client`."""

import pytest

import dida
from dida.errors import BadRequest, NoSuchRun
from dida.protocols.wire.records import short_id


@dida.operator
def echo(text: str) -> str:
    return text


@dida.flow
async def tagging(flow: dida.Flow, count: int) -> None:
    flow.tag(stage="new")
    await flow.call(echo, "x")
    flow.tag({f"t{n}": "" for n in range(count)}, stage="paid")


def ids(client, **filters):
    return [each.run for each in client.runs(**filters).runs]


def test_a_tag_finds_a_plain_run_and_does_not_make_it_durable(dida_client):
    run = dida_client.options(tags={"customer": "7"}).submit(echo, "a")
    dida_client.call(echo, "b")
    assert ids(dida_client, tags={"customer": "7"}) == [run.id]
    assert "durable" not in run.status()


def test_a_flow_adds_and_changes_tags(dida_client):
    (run := dida_client.options(tags={"customer": "7"}).submit(tagging, 1)).value()
    assert run.status()["tags"] == {"customer": "7", "stage": "paid", "t0": ""}
    assert (ids(dida_client, tags={"stage": "paid"}), ids(dida_client, tags={"stage": "new"})) == ([run.id], [])
    assert "tags" in dida_client.options(wait_parked=False).submit(tagging, 30).outcome().reason


@pytest.mark.parametrize(
    "tags", [{"a": 7}, {"a=b": "c"}, {"": "c"}, {"a\n": "c"}, {"a": "x" * 201}, dict.fromkeys(map(str, range(21)), "")]
)
def test_invalid_tags_are_refused(dida_client, tags):
    with pytest.raises(BadRequest, match="tags"):
        dida_client.options(tags=tags)


def test_deleting_takes_ended_runs_with_their_calls_and_keeps_their_keys(dida_client):
    d = dida_client.options(tags={"customer": "7"})
    (flow := d.options(key="k").submit(tagging, 0)).value()
    d.call(echo, "plain")
    waiting = d.options(delay="1d").submit(echo, "open")
    with pytest.raises(BadRequest, match="no filter"):
        d.delete_runs()
    d.advance(60)
    assert (d.delete_runs(until="2m"), len(ids(d, until="30s"))) == (0, 3)
    assert d.delete_runs(tags={"customer": "7"}) == 2
    assert ids(d) == ids(d, operator="echo") == [waiting.id]
    assert d.options(key="k").submit(tagging, 0).id == flow.id
    with pytest.raises(NoSuchRun):
        d.find(flow.id).status()


def test_runs_are_deleted_by_their_ids(dida_client):
    d = dida_client
    (flow := d.options(key="k").submit(tagging, 0)).value()
    plain, other = (d.submit(echo, "plain").outcome().id for _ in range(2))
    waiting = d.options(delay="1d").submit(echo, "open").id
    with pytest.raises(BadRequest, match="has not ended: cancel it first"):
        d.delete_runs(plain, waiting)
    with pytest.raises(NoSuchRun, match="r9-unknown"):
        d.delete_runs(plain, "r9-unknown")
    with pytest.raises(BadRequest, match="may mean several runs"):
        d.delete_runs(plain.partition("-")[0])
    for more in ({"all": True}, {"state": "done"}):
        with pytest.raises(BadRequest, match="not both"):
            d.delete_runs(plain, **more)
    assert d.delete_runs(short_id(flow.id), plain, plain) == 2
    assert set(ids(d)) == set(ids(d, operator="echo")) == {waiting, other}


@pytest.mark.parametrize("filters", [{"app": ""}, {"since": 0}, {"tags": {}}, {"since": float("inf")}])
def test_a_filter_that_an_unset_variable_leaves_deletes_nothing(dida_client, filters):
    dida_client.call(echo, "a")
    with pytest.raises(BadRequest):
        dida_client.delete_runs(**filters)
    assert len(ids(dida_client)) == 1


def test_further_options_add_to_the_tags(dida_client):
    """A run that lost its customer's tag would escape the deletion of that customer."""
    customer = dida_client.options(tags={"customer": "7", "page": "1"})
    assert customer.options(tags={"page": "2"}).submit(echo, "a").status()["tags"] == {"customer": "7", "page": "2"}
    assert customer.submit(echo, "a").status()["tags"] == {"customer": "7", "page": "1"}
    assert "tags" not in customer.options(tags=None).submit(echo, "a").status()
    with pytest.raises(BadRequest, match="invalid tags"):
        customer.options(tags=dict.fromkeys(map(str, range(19)), ""))


def test_a_status_has_its_tags_as_an_attribute(dida_client):
    status = dida_client.options(tags={"customer": "7"}).submit(echo, "a").status()
    assert (status.tags, status.archived, status.cut) == ({"customer": "7"}, None, None)


def test_delete_runs_says_how_to_pass_ids(dida_client):
    run = dida_client.submit(echo, "a")
    for wrong in (run, [run.id], dida_client.runs().runs[0], {"customer": "7"}):
        with pytest.raises(BadRequest, match=r"write delete_runs\(run.id\)"):
            dida_client.delete_runs(wrong)


def test_further_options_of_a_flow_add_to_the_tags_too(dida_client):
    @dida.flow
    async def pages(flow: dida.Flow) -> None:
        customer = flow.options(tags={"customer": "7"})
        await customer.options(tags={"page": "1"}).call(echo, "a")
        await customer.options(tags=None).options(tags={"page": "2"}).call(echo, "b")

    dida_client.call(pages)
    tags = [run["tags"] for run in dida_client.runs(operator=echo).runs]
    assert tags == [{"page": "2"}, {"customer": "7", "page": "1"}]
