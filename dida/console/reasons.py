"""The reason of a failure as lists show it. They cut long texts at the end, so the exception has to come first.

Replies keep their order of words, which programs may parse. The dashboard has the same forms in format.js.
"""

from __future__ import annotations

import re

_FORMS = (
    (r"(\S+) at position [0-9]+ on (\S+?),? (?:raised |failed: )?(.+)", r"\3 (\1, on \2)"),  # a step
    (r"(\S+) failed(?: at .+? line [0-9]+)?: (\S+) raised (.+)", r"\3 (\2, in \1)"),  # a flow's call
    (r"(\S+) (?:raised|failed:) (.+)", r"\2 (\1)"),  # a flow's own code
)


def exception_first(reason: str) -> str:
    """Return a text such as `ConnectionError: mail server down (boom, on w1)`; a reason of another form as it is."""
    for pattern, template in _FORMS:
        found = re.fullmatch(pattern, reason, re.DOTALL)
        if found:
            return found.expand(template)
    return reason
