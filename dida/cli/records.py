"""Commands that read, write, list and watch the storage's key-value records."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from dida.base.text import escape_controls
from dida.base.versions import Version
from dida.cli.connection import asks, system
from dida.cli.inputs import TakesNumbers, TakesValues, argument_text
from dida.cli.output import as_table, displayed, emit, warn
from dida.errors import NO_SUCH_RECORD, DidaError, NoSuchRecord, plain

if TYPE_CHECKING:
    from dida.client.sync import Client


class _VersionType(click.ParamType):  # type: ignore[type-arg]  # it is generic only from click 8.4 on
    name = "version"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Version:
        try:
            return value if isinstance(value, Version) else Version.parse(value)
        except ValueError as problem:
            self.fail(str(problem), param, ctx)


VERSION = _VersionType()


def _written(form: str, key: str, version: Version, value: str | None) -> None:
    fields = {"key": key, "version": version, "value": value}
    emit(form, fields, lambda page: [escape_controls(f"{key} {version}")], [str(version)])


def _report_conditional_update(
    d: Client, form: str, key: str, version: Version | None, value: str | None, expected: str
) -> None:
    """Print the result of a conditional update. If it was refused, fail with the current value and status 1."""
    if version is not None:
        _written(form, key, version, value)
        return
    try:
        record = d.storage.read(key)
    except NoSuchRecord:
        raise click.ClickException(f"there is no record {key}: nothing was changed") from None
    raise click.ClickException(f"{key} {record.version} is {record.value}, not {expected}: nothing was changed")


@click.command(cls=TakesNumbers)
@click.argument("key")
@click.option("--version", "version", type=VERSION, help="version to read (default: the newest)")
@asks
def get(key: str, version: Version | None, url: str | None, form: str) -> None:
    """Print the value of a record (verb: read)."""
    with system(url) as d:
        record = d.storage.read(key, version)
    fields = {"key": key, "version": record.version, "value": record.value}
    emit(form, fields, lambda page: [displayed(record.value)], [record.value])


@click.command(cls=TakesValues, context_settings={"ignore_unknown_options": True})
@click.argument("key")
@click.argument("value")
@asks
def put(key: str, value: str, url: str | None, form: str) -> None:
    """Write a record (verb: write).

    The value may start with a minus sign.
    """
    with system(url) as d:
        _written(form, key, d.storage.write(key, value), value)


@click.command(cls=TakesValues)
@click.argument("key")
@click.argument("values", nargs=-1, required=True, metavar="[OLD] NEW")
@click.option("--version", "version", type=VERSION, help="replace that version, whatever its value")
@click.option("--create", is_flag=True, help="only if there is no record")
@asks
def cas(key: str, values: tuple[str, ...], version: Version | None, create: bool, url: str | None, form: str) -> None:
    """Compare and swap: write NEW if the value is OLD.

    Verbs: updateif, replace, create.
    """
    if create and version is not None:
        raise click.UsageError("--create and --version are mutually exclusive")
    wanted = 1 if create or version is not None else 2
    if len(values) != wanted:
        raise click.UsageError("expected KEY NEW" if wanted == 1 else "expected KEY OLD NEW")
    new = values[-1]
    with system(url) as d:
        if create:
            written, expected = d.storage.create(key, new), "missing"
        elif version is not None:
            written, expected = d.storage.replace(key, version, new), str(version)
        else:
            written, expected = d.storage.update_if_value_is(key, values[0], new), values[0]
        _report_conditional_update(d, form, key, written, new, expected)


def _pair(word: str, usage: str) -> tuple[str, str]:
    key, equals, value = word.partition("=")
    if not equals:
        raise click.UsageError(f"expected {usage}, got {word!r}")
    return key, value


def _add_once(fields: dict[str, Any], key: str, value: object) -> None:
    if fields.setdefault(key, value) != value:
        raise click.UsageError(f"{key!r} is given twice with different values: keep one")


@click.command()
@click.argument("json", required=False)
@click.option("--check", multiple=True, metavar="KEY=VERSION", help="require this version; KEY= requires absence")
@click.option("--write", multiple=True, metavar="KEY=VALUE", help="write this value")
@click.option("--delete", multiple=True, metavar="KEY", help="delete this record")
@asks
def commit(
    json: str | None,
    check: tuple[str, ...],
    write: tuple[str, ...],
    delete: tuple[str, ...],
    url: str | None,
    form: str,
) -> None:
    """Change several records atomically (verb: commit).

    Repeat the options, or give {"checks": {KEY: VERSION}, "writes": {KEY: VALUE}} as JSON, @FILE or standard input;
    null means absent. If a check fails, nothing changes and the exit status is 1.
    """
    from dida.console.commits import conflict_text, parse_transaction

    if json is None:
        json = "{}" if check or write or delete or sys.stdin is None or sys.stdin.isatty() else "-"
    given = parse_transaction(argument_text(json) or "{}")
    for key, version in (_pair(word, "--check KEY=VERSION") for word in check):
        _add_once(given.checks, key, None if version in ("", "null") else VERSION(version))
    for word in write:
        _add_once(given.writes, *_pair(word, "--write KEY=VALUE"))
    for key in delete:
        _add_once(given.writes, key, None)
    if not given.checks and not given.writes:
        raise click.UsageError("nothing to commit: give JSON, --check, --write or --delete")
    with system(url) as d:
        result = d.storage.commit(given.checks, given.writes)
    if not result:
        emit(form, {"stale": result.stale}, lambda page: [])
        raise click.ClickException(conflict_text(result.stale))
    versions = {key: str(result.versions.get(key) or "absent") for key in given.writes}
    lines = [escape_controls(f"{key} {version}") for key, version in versions.items()]
    emit(form, {"versions": result.versions}, lambda page: lines or ["all checks hold"], list(versions.values()))


@click.command(cls=TakesNumbers)
@click.argument("key")
@click.option("--version", "version", type=VERSION, help="only if that is the newest version")
@asks
def delete(key: str, version: Version | None, url: str | None, form: str) -> None:
    """Delete a record (verb: delete).

    Its older versions stay readable for a while.
    """
    with system(url) as d:
        _report_conditional_update(d, form, key, d.storage.delete(key, version), None, str(version))


@click.command(cls=TakesNumbers)
@click.argument("key")
@asks
def history(key: str, url: str | None, form: str) -> None:
    """List a record's versions, newest first (verb: versions)."""
    with system(url) as d:
        versions = d.storage.versions(key)
    if not versions:
        raise DidaError(NO_SUCH_RECORD, key)
    found = {"key": key, "versions": [{"version": version, "value": value} for version, value in versions]}
    rows = [["version", "value"], *([str(version), value] for version, value in versions)]
    emit(form, found, as_table(rows), [v for _, v in versions], "versions")


@click.command("list", cls=TakesNumbers)
@click.argument("prefix", default="")
@click.option("--limit", type=click.IntRange(1), default=1000, help="maximum number of records")
@asks
def list_(prefix: str, limit: int, url: str | None, form: str) -> None:
    """List the records whose keys begin with PREFIX (verb: list)."""
    records: list[dict[str, Any]] = []
    with system(url) as d:
        start: str | None = ""
        while start is not None and len(records) < limit:
            page = d.storage.records(start, min(1000, limit - len(records)), prefix)
            records += [{"key": k, "version": v[0][0], "value": v[0][1]} for k, v in page.records.items()]
            start = page.next
    rows = [["key", "version", "value"], *([r["key"], str(r["version"]), r["value"]] for r in records)]
    emit(
        form,
        {"records": records, **({"next": start} if start is not None else {})},
        as_table(rows),
        [record["key"] for record in records],
        "records",
    )
    if start is not None:
        warn(f"the list was cut at {limit}: raise --limit to see more records")


@click.command(cls=TakesNumbers)
@click.argument("key")
@asks
def watch(key: str, url: str | None, form: str) -> None:
    """Follow changes to a record until Ctrl-C (verb: watch-key).

    Use 'P*' for all keys with the prefix P.
    """
    from dida.console.tables import printable

    with system(url) as d:
        for change in d.storage.watch(key, lambda problem: warn(f"reconnecting: {plain(problem)}"), warn):
            fields = {"key": change.key, "version": change.version, "value": change.value}
            text = "deleted" if change.value is None else f"-> {change.value}"
            line = printable(f"{change.key} {change.version} {text}")
            emit(form if form != "json" else "ndjson", fields, lambda page: [line], [change.value or ""])  # noqa: B023
