"""Wheels that tests install without a registry."""

import os
import sys
import zipfile
from pathlib import Path


def wheel(folder, name, version, requires=(), code=""):
    """Build a wheel whose module has its `VERSION`, and return its path."""
    info = f"{name}-{version}.dist-info"
    needs = "".join(f"Requires-Dist: {each}\n" for each in requires)
    files = {
        f"{name}/__init__.py": f"VERSION = {version!r}\n{code}",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{needs}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{each},,\n" for each in (*files, f"{info}/RECORD"))
    Path(folder).mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path := Path(folder, f"{name}-{version}-py3-none-any.whl"), "w") as archive:
        for each, text in files.items():
            archive.writestr(zipfile.ZipInfo(each), text)
    return path


def installer_variables(folder, installer):
    """Return the environment of a machine that has `uv`, or else pip alone, and keeps its caches in the folder."""
    (programs := Path(folder, f"with-{installer}")).mkdir(exist_ok=True)
    if installer == "uv" and not (programs / "uv").exists():
        (programs / "uv").symlink_to(Path(sys.executable).with_name("uv"))
    others = [each for each in os.get_exec_path() if not os.path.exists(f"{each}/uv")]
    return {
        "PATH": os.pathsep.join([str(programs), *others]),
        "DIDA_ENVIRONMENTS": f"{folder}/environments",
        "UV_CACHE_DIR": f"{folder}/uv-cache",
        "UV_OFFLINE": "1",
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": "",
        "PIP_CONFIG_FILE": os.devnull,
    }
