"""Stream items, published values and upgrades as text for people."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import json

from dida.console.tables import counted, printable


def json_text(value: Any) -> str:
    """Return a value as JSON, so that a string can be told from a number."""
    return json.encode(value).decode()


def bare_text(value: Any) -> str:
    """Return a string unchanged and any other value as JSON, as a run's output is shown."""
    return value if isinstance(value, str) else json_text(value)


def notice_text(item: Mapping[str, Any]) -> str:
    """Return the text for a stream's notice of dropped or superseded items."""
    if item["kind"] == "gap":
        return f"gap: {counted(item['missing'], 'item')} dropped"
    ranges = (str(first) if first == last else f"{first}-{last}" for first, last in item["superseded"])
    return f"superseded: {', '.join(ranges)} (the step runs again)"


def item_line(item: Mapping[str, Any]) -> str:
    """Return an item or a notice with its offset and its operator."""
    text = json_text(item["value"]) if item["kind"] == "item" else notice_text(item)
    return printable(f"{item['offset']:>4}  {item['operator'] or '-'}  {text}")


def upgrade_line(result: Mapping[str, Any], dry_run: bool) -> str:
    """Return what an upgrade has done with a flow, or would do."""
    name = f"{result['run']} ({result['flow']})" if result.get("flow") else result["run"]
    if not result["upgraded"]:
        return printable(f"{'would stay' if dry_run else 'stays':<14} {name}: {result['reason']}")
    if result.get("to") and result["to"] == result.get("from"):
        return printable(f"{'up to date':<14} {name}: {result['to']}")
    old, new = (result.get(end) or "the workers' folders" for end in ("from", "to"))
    staying = f", except its retrying calls {', '.join(calls)}" if (calls := result.get("staying_tasks")) else ""
    return printable(f"{'would upgrade' if dry_run else 'upgraded':<14} {name}: {old} -> {new}{staying}")
