"""Writes operator files, and watches their import."""

from typing import Any

OPERATOR = """
class {name}:
    def configure_storage(self, storage):
        pass

    def process_record(self, meta, input, previous_output):
        return {output!r}
"""


def operator(name: str = "Hello", output: str = "hello") -> str:
    return OPERATOR.format(name=name, output=output)


def output_of(kind: Any) -> str:
    return str(kind().process_record(None, "", ""))


def importing(statement: str, value: str) -> str:
    """An operator whose output comes from a module that it imports."""
    return statement + operator().replace("'hello'", value)
