"""A long error keeps both of its ends, however long it is."""

import tracemalloc

from dida.functions.texts import MAX_TEXT, raised


def test_a_huge_message_is_shortened_without_splitting_all_of_it():
    message = "first\n line " + "word " * 400_000 + "the\n cause"
    tracemalloc.start()
    try:
        text = raised(ValueError(message)).text
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (text[:10], text[-9:], len(text)) == ("first line", "the cause", MAX_TEXT)
    assert peak < 8 * len(message)
