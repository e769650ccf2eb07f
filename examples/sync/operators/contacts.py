"""Copy contacts from a rate-limited API, page by page."""

import json
from pathlib import Path

import dida

PAGE = 3


def crm() -> dict[str, str]:
    """Stands in for a request to the API."""
    return json.loads(Path("crm.json").read_text())


@dida.task(retries=5)
def list_contacts(after: str) -> list[str]:
    return sorted(id for id in crm() if id > after)[:PAGE]


@dida.task(retries=5)
def copy_contact(ctx: dida.Context, id: str) -> None:
    ctx.state.set(f"contacts/{id}", crm()[id])


@dida.flow
async def sync(flow: dida.Flow, after: str = "", copied: int = 0) -> int:
    limited = flow.options(queue="crm")
    ids = await limited.call(list_contacts, after)
    if ids:
        await limited.map(copy_contact, ids)
        flow.restart(ids[-1], copied + len(ids))  # keeps the history short, however many pages there are
    return copied
