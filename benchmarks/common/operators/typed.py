"""A typed function that does what `PlainOperator` does, with a context and a value that must be decoded."""

from dataclasses import dataclass

import dida


@dataclass
class Item:
    key: str
    count: int


@dida.operator
def first(ctx: dida.Context, key: str) -> Item:
    return Item(key, 1)


@dida.operator
def further(ctx: dida.Context, item: Item) -> Item:
    return Item(item.key, item.count + 1)
