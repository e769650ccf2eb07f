"""A decoded dataclass has its defaults on the instance."""

from dataclasses import dataclass
from typing import Any

from dida.functions.encoding import Codec


@dataclass
class Node:
    root: Any = None
    weight: int = 1

    def __post_init__(self):
        self.root = self.root or self


def test_a_record_that_links_to_itself_gets_its_defaults():
    node = Codec(Node).decode("{}", "it")
    assert node.root is node
    assert vars(node)["weight"] == 1
