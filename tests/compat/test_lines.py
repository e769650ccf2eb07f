"""Lines and the ledger's rows have the same texts and errors as in release 0.11.0.

LINE_SEEDS in the environment sets the number of generated cases.
"""

import os
from importlib import import_module
from random import Random

import msgspec
import pytest

from dida.protocols.wire import grammar
from dida.scheduler.ledger.store import row_text
from tests.support.released_packages import released_package

SEEDS = int(os.environ.get("LINE_SEEDS", "3000"))
TEXT = [*'"\\ \t{}[]:,#axuU\n\x00\x7f\x80\x9f\xa0é€\u2028\u2029😀', '" ', " {", "\\x", "\\U", "word"]
SYNTAX = [*TEXT, '\\"', "\\\\", "\\ud83d", "\\ude00", "\\u00e9", "\\u12", ' {"a":[1,2]}', ' "b" ']


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    with released_package("ea2b78c6", tmp_path_factory.mktemp("release")) as package:
        yield lambda module: import_module(module.__name__.replace("dida", package, 1))


def text_of(random, pieces):
    return "".join(random.choices(random.sample(pieces, random.randint(1, 6)), k=random.choice([0, 1, 3, 8, 600])))


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except Exception as problem:  # noqa: BLE001 - any error must stay the same
        return type(problem).__name__, str(problem)


def test_lines_keep_their_texts_and_errors(old, monkeypatch):
    before, outcomes = old(grammar), set()
    for module in (before, grammar):
        monkeypatch.setattr(module, "MAX_PARTS", 6)
    for seed in range(SEEDS):
        random = Random(seed)
        word = text_of(random, [*TEXT, "\ud800"])
        assert outcome(grammar.quote, word) == outcome(before.quote, word), f"seed {seed}"

        ways = [lambda text: text, '"{}"'.format, before.quote]
        words = [random.choice(ways)(text_of(random, SYNTAX)) for _ in range(random.randint(1, 4))]
        line = (random.choice(["", "ok ", "#1 ok "]) + random.choice(" \t").join(words)).encode()
        expected = outcome(before._split, line), before._has_many_parts(line)
        assert (outcome(grammar._split, line), grammar._has_many_parts(line)) == expected, f"seed {seed}"
        outcomes.add((expected[0][0] == "BadRequest", expected[1]))
    assert len(outcomes) >= 3


def test_rows_keep_their_texts(old):
    for seed in range(SEEDS):
        json = msgspec.json.encode({"input": text_of(Random(seed), TEXT)}).decode()
        assert row_text.to_stored(None, json.encode(), False) == old(row_text).to_stored(None, json, False), (
            f"seed {seed}"
        )


@pytest.mark.parametrize(
    "word", ['" ' * 500_000, "\\" * 1_000_000, '\\" ' * 300_000], ids=["quotes", "backslashes", "both"]
)
@pytest.mark.parametrize("blank", " \t")
def test_a_million_escapes_are_parsed_at_most_twice(monkeypatch, word, blank):
    parsed = []
    for name in ("_parse_json", "_scan_json"):
        parse = getattr(grammar, name)
        monkeypatch.setattr(grammar, name, lambda *given, parse=parse: parsed.append(given) or parse(*given))
    line = blank.join(["ok", grammar.quote(word), "end"]).encode()
    assert grammar.decode_reply(line)[1].words == (word, "end")
    assert len(parsed) <= 2
