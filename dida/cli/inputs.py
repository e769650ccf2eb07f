"""Parses the input of commands: arguments that begin with a minus sign, durations, and files of bounded size."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

import click

from dida.base.text import decode_text
from dida.cli.output import FORMS
from dida.errors import BadRequest, UserError

CHUNK = 2**20
MAX_INPUT = 2**28
"""Maximum size of an input file, in bytes."""


class TakesNumbers(click.Command):
    """A command whose arguments may be negative numbers, which click would mistake for options."""

    argument = re.compile(r"-\.?\d")

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line without mistaking an argument such as `-1` for an option.

        Such arguments get a NUL prefix while click parses them. No real argument can contain a NUL.
        """
        valued = {
            name for each in self.params if isinstance(each, click.Option) and not each.is_flag for name in each.opts
        }
        pairs = zip(["", *args], args, strict=False)
        hidden = [f"\0{word}" if self.argument.match(word) and before not in valued else word for before, word in pairs]
        try:
            rest = super().parse_args(ctx, hidden)
        except click.UsageError as problem:
            raise click.UsageError(problem.format_message().replace("\0", ""), ctx) from None
        for name, value in ctx.params.items():
            if isinstance(value, str):
                ctx.params[name] = value.removeprefix("\0")
            elif type(value) is tuple:
                ctx.params[name] = tuple(each.removeprefix("\0") for each in value)
        return rest


class TakesValues(TakesNumbers):
    """A command whose arguments may be any text that begins with one minus sign, apart from its own options."""

    argument = re.compile(rf"-(?!-|h$|o({'|'.join(FORMS)})?$)")


class Seconds(click.FloatRange):
    """A number of seconds, which may also be written as `5m`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        from dida.protocols.wire.settings import as_seconds  # a command's help does without

        with suppress(BadRequest):  # click says what is wrong
            value = as_seconds(value, "duration")
        return super().convert(value, param, ctx)


def read_input(file: str, limit: int) -> bytes:
    """Read a file, or standard input for `-`. Raises UserError if it is unreadable or exceeds `limit` bytes."""
    data = bytearray()
    try:
        with click.open_file(file, "rb") as stream:
            while len(data) <= limit and (chunk := stream.read1(CHUNK)):  # type: ignore[attr-defined]
                data += chunk
    except OSError as problem:
        raise UserError(f"cannot read {input_name(file)}: {(problem.strerror or '').lower()}") from None
    if len(data) > limit:
        raise UserError(f"{input_name(file)} is too large (over {limit // 2**20} MiB): split it into smaller parts")
    return bytes(data)


def argument_text(word: str) -> str:
    """Return an argument's text: `-` is the standard input, `@FILE` a file's content."""
    if word != "-" and not word.startswith("@"):
        return word
    file = word.removeprefix("@")
    text = decode_text(read_input(file, MAX_INPUT), input_name(file))
    return text.removesuffix("\r\n" if text.endswith("\r\n") else "\n")


def input_name(file: str) -> str:
    """Return the name of an input file for messages: `-` becomes "standard input"."""
    return "standard input" if file == "-" else file
