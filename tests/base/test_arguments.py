"""A run's input, formatted as the arguments of a call."""

import pytest

from dida.base.arguments import arguments_in


@pytest.mark.parametrize(
    ("input", "form", "shown"),
    [
        ('{"x":NaN}', "named", "(x=nan)"),
        ("[Infinity,1]", "args", "(inf, 1)"),
        (r'["\udc80.txt"]', "args", r"('\udc80.txt')"),
        ("[1,", "args", ""),
    ],
)
def test_whatever_python_reads_as_json_is_shown(input, form, shown):
    assert arguments_in(input, form) == shown
