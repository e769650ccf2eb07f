"""Writes the files of an operators package."""

from dida.worker.runner.code.loading import OperatorFolder


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return OperatorFolder(str(folder))
