"""Print pip constraints that pin DIDA's run-time dependencies to the lowest versions that pyproject.toml allows."""

import re
import sys
import tomllib
from pathlib import Path

if __name__ == "__main__":
    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    extras = [each for extra in sys.argv[1].split(",") for each in project["optional-dependencies"][extra]]
    for requirement in project["dependencies"] + extras:
        sys.stdout.write(re.sub(r"(\[.*\])?>=", "==", requirement) + "\n")
