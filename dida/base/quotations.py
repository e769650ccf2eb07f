"""Recognizes the message of an error in another text."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable

QUOTED_PREFIX_CHARACTERS = 20
"""How many leading characters of an error message a text must contain to count as quoting it.

Only a prefix is compared, because the message or the text may have been truncated.
"""


def quotes_any(text: str, messages: Iterable[str]) -> bool:
    """Return True if `text` contains the beginning of any of the `messages`, plain or escaped."""
    return any(spelling in text for message in messages for spelling in _spellings(message[:QUOTED_PREFIX_CHARACTERS]))


def quotes_any_as_words(text: str, messages: Iterable[str]) -> bool:
    """Like `quotes_any`, but a message that is shorter than the compared prefix counts only as whole words."""
    for message in messages:
        is_short = len(message) < QUOTED_PREFIX_CHARACTERS
        for spelling in _spellings(message[:QUOTED_PREFIX_CHARACTERS]):
            if spelling in text and (not is_short or _has_words(text, spelling)):
                return True
    return False


def _has_words(text: str, words: str) -> bool:
    before = r"(?:(?<!\w)|(?<=\\[nrt]))" if re.match(r"\w", words) else ""  # an escaped line break is no letter
    after = r"(?!\w)" if re.match(r"\w", words[-1:]) else ""
    return re.search(before + re.escape(words) + after, text) is not None


def _spellings(text: str) -> set[str]:
    """Return a text as it is, and as `repr` and JSON escape it. `repr` escapes apostrophes only in some strings."""
    escaped = repr(f'{text}"')[1:-2]
    in_json = (json.dumps(text, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False))
    return {text, escaped, repr(text)[1:-1], *in_json}
