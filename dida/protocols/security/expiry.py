"""The status's warnings about certificates and tokens that will expire unless somebody acts."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, date, datetime, timedelta
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dida.protocols.security.tokens import Token

WARNING_PERIOD = timedelta(days=30)
"""How long before its expiry a certificate degrades the status, and is renewed by a plain `dida ca renew`."""
TOKEN_NOTICE_DAYS = 7
"""How many days before a token's last day the status begins to mention it."""
MAX_TOKEN_NOTES = 5


def warning(what: str, ends: datetime, now: datetime, remedy: str) -> str:
    """Return the warning about a certificate that is about to expire or has expired, or else an empty string."""
    if ends >= now + WARNING_PERIOD:
        return ""
    return f"{what} {'expires' if now <= ends else 'expired'} on {ends.astimezone(UTC):%Y-%m-%d}: {remedy}"


def token_notes(tokens: Iterable[Token], today: date) -> list[str]:
    """Return a note for each token that is in its last days, the earliest first."""
    after_notice = (today + timedelta(TOKEN_NOTICE_DAYS + 1)).isoformat()
    valid = (token for token in tokens if token.holds(today.isoformat()))
    ending = sorted({(token.until, token.name) for token in valid if not token.holds(after_notice)})
    notes = [f"the token {name} is valid only through {day}: replace it with dida token new" for day, name in ending]
    if len(notes) > MAX_TOKEN_NOTES:
        notes[MAX_TOKEN_NOTES:] = [f"more tokens expire within {TOKEN_NOTICE_DAYS} days: see dida token list"]
    return notes
