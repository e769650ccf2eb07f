"""Folders to deploy, whose operators say which version they are."""

import os

OPERATORS = """
import os, time
from pathlib import Path
import dida
from lib import data

@dida.operator
def tag(ctx, text: str) -> str:
    time.sleep(0.01)
    return f"{text} {data.version()}" if ctx.position else data.version()

@dida.operator(timeout=60)
def hold(ctx, text: str) -> str:
    Path(ctx.input + ".held").touch()
    while not os.path.exists(ctx.input):
        time.sleep(0.01)
    return tag(ctx, text)

@dida.operator(isolation="process")
def isolated() -> str:
    return data.version()

@dida.flow
async def waits(flow: dida.Flow) -> str:
    first = await flow.call(only_VERSION)
    await flow.signal("go")
    return f"{first} VERSION {await flow.call(tag, '')}"

@dida.operator
def only_VERSION() -> str:
    return "VERSION"
"""
DATA = """
from pathlib import Path
import dida

@dida.resource
def version():
    return Path(__file__).with_name("version.txt").read_text()
"""


def release(parent, version, more="", ballast=0):
    """Write a folder in which the version comes from a data file, through a neighbour's resource."""
    folder = parent / version
    (folder / "lib").mkdir(parents=True)
    (folder / "ops.py").write_text((OPERATORS + more).replace("VERSION", version))
    (folder / "lib" / "data.py").write_text(DATA)
    (folder / "lib" / "version.txt").write_text(version)
    (folder / "ballast").write_bytes(os.urandom(ballast))
    return folder
