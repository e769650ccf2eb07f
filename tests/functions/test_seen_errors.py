"""Which texts count as quoting a sensitive error that a step has read."""

import pytest

from dida.base.quotations import quotes_any, quotes_any_as_words
from dida.functions import seen_errors
from dida.protocols.wire.hidden_errors import message_in


@pytest.mark.parametrize(
    ("message", "text", "is_quoted"),
    [
        ("no", "the answer is no.", True),
        ("no", "nothing is known", False),
        ("4711", r"'failed:\n4711'", True),
        ("'pin'", "KeyError('pin')", True),
        ("a message that is cut in a word", "with a message that is cutlery", True),
    ],
)
def test_a_short_message_counts_only_as_whole_words(message, text, is_quoted):
    assert quotes_any_as_words(text, [message]) == is_quoted
    assert quotes_any(text, [message])


@pytest.mark.parametrize("end", ["", " (tried 3 times)", "; a compensation failed"])
def test_the_message_of_a_reason_lacks_what_dida_has_added(end):
    assert message_in(f"log_in at position 0 on w1 raised ValueError: bad: pin{end}") == "bad: pin"
    assert message_in("cancelled") == ""


def test_beyond_the_limit_every_text_counts(monkeypatch):
    monkeypatch.setattr(seen_errors, "MAX_MESSAGES", 2)
    token = seen_errors.seen_errors.set(set())
    quoted = []
    for message in "abcd":
        seen_errors.note_seen(message)
        quoted.append(seen_errors.quotes_seen("d"))
    seen_errors.seen_errors.reset(token)
    assert quoted == [False, False, True, True]
