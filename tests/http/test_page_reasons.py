"""The dashboard puts the exception of a failure first by its `reason_parts`, whatever the words of the reason are."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

import dida.http
from tests.support.programs import needs

PAGE = Path(dida.http.__file__).parent / "page"


def test_every_view_passes_on_the_parts_of_its_reason():
    calls = [
        call
        for file in PAGE.glob("*.js")
        for call in re.findall(r"(?<!function )exceptionFirst\((.*?)\)", file.read_text())
    ]
    assert calls
    assert [call for call in calls if not re.fullmatch(r"(\w+)\.reason, \1\.reason_parts", call)] == []


@pytest.mark.system
@pytest.mark.essential
@needs("node")
def test_the_parts_decide_and_count_code_points(tmp_path):
    parts = {"error_start": 14, "origin": "pay, on w1"}
    runs = [
        {"reason": "\N{ROCKET} saw in pay: KeyError", "reason_parts": parts},
        {"reason": "cut before it", "reason_parts": parts},
        {"reason": "order raised ValueError"},
    ]
    shutil.copytree(PAGE, tmp_path, dirs_exist_ok=True)
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "api.js").write_text("export const now = Date.now;")  # the real one needs a browser
    script = f'import {{ cause }} from "./format.js"; console.log(JSON.stringify({json.dumps(runs)}.map(cause)))'
    printed = subprocess.run(
        ["node", "--input-type=module"], input=script, cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert json.loads(printed.stdout) == ["KeyError (pay, on w1)", "cut before it", "ValueError (order)"]
