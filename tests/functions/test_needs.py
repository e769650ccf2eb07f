"""What operators ask of an engine."""

import pytest

import dida
from dida.functions.needs import shortfall


@pytest.mark.parametrize(
    ("size", "amount"), [("2GB", 2e9), ("1.5 GiB", 1.5 * 2**30), ("512m", 512e6), ("7", 7), (7, 7)]
)
def test_memory_has_the_units_of_dask(size, amount):
    assert dida.Needs(memory=size).amounts == {"memory": amount}


@pytest.mark.parametrize(
    "options", [{"cores": -1}, {"cores": "2"}, {"gpus": float("nan")}, {"memory": "lots"}, {"resources": ["GPU"]}]
)
def test_an_invalid_amount_is_named(options):
    with pytest.raises(TypeError, match=f"{min(options)} must"):
        dida.operator(lambda: None, name="f", engine="dask", **options)


def test_needs_require_an_engine():
    with pytest.raises(TypeError, match="f asks for gpus, which needs engine="):
        dida.operator(lambda: None, name="f", gpus=1)


def test_needs_that_are_spread_over_workers():
    needs = dida.Needs(cores=2, resources={"GPU": 1})
    assert shortfall(needs.amounts, [{"cores": 2}, {"gpus": 1}]) == "cores=2, gpus=1 together"
