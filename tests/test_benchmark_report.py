"""What the benchmark's table says of a target."""

import pytest

from benchmarks.common.report import Beside, Figure, Row, Target


@pytest.mark.parametrize(
    ("is_minimum", "ratio", "verdict"),
    [(False, 1, "yes"), (False, 1.05, "near"), (False, 1.2, "NO"), (True, 1.05, "yes"), (True, 0.95, "near")],
)
def test_a_ratio_that_only_comes_close_is_near(is_minimum, ratio, verdict):
    beside = Beside("other", Figure(1, "s"), Target(1, least=is_minimum, ratio=True))
    assert Row(group="", what="", dida=Figure(ratio, "s"), beside=(beside,)).lines()[0].endswith(f" {verdict}")
