"""A product of parameters, of which the quick profile tries only a part."""

from itertools import product

from tests.support.examples import examples


def spread(*axes, always):
    """Return all combinations of the axes' values, or in the profile of `make test` a quarter, with all of `always`."""
    cases = list(product(*axes))
    assert all(case in cases for case in always)
    cases.sort(key=lambda case: case not in always)
    return cases[: max(len(always), examples(len(cases)))]
