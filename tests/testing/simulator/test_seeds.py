"""The soak of seeds that is stopped and goes on."""

import json
from pathlib import Path

import pytest

from tools.sweeps.seeds import main
from tools.sweeps.simulator import __main__ as simulator


def test_it_goes_on_where_it_was_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file says which seed comes next, and on which commit the others ran; what lies before a range is left out."""
    played: list[int] = []
    monkeypatch.setattr(simulator, "play", lambda seeds, given: played.extend(seeds) or simulator.Played(len(seeds)))
    state = tmp_path / "state.json"
    for seeds, following in (("0-1", 2), ("0-2", 3), ("0-2", 3), ("5-5", 6)):
        assert main(["--seeds", seeds, "--state", str(state), "--jobs", "1"]) == 0
        found = json.loads(state.read_text())
        assert (found["next"], found["failed"]) == (following, [])
    assert list(found["commits"].values()) == [5]
    assert played == [0, 1, 2, 5]


def test_an_interrupted_soak_has_not_passed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def play(seeds: range, given: object) -> simulator.Played:
        raise KeyboardInterrupt

    monkeypatch.setattr(simulator, "play", play)
    assert main(["--seeds", "0-0", "--state", str(tmp_path / "state.json"), "--jobs", "1"]) == 130


def test_a_failed_seed_also_fails_the_next_run(tmp_path: Path) -> None:
    state = tmp_path / "state.json"
    state.write_text(json.dumps({"next": 2, "failed": [1], "commits": {}}))
    assert main(["--seeds", "0-1", "--state", str(state), "--jobs", "1"]) == 1
