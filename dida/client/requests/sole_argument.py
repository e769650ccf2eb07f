"""Keeps an idempotency key valid after a task with one parameter has gained a second one.

A task with one parameter takes the bare argument as its input, and one with several takes an object. So a call that
gives only the first parameter also says which run id it would have had before. The scheduler checks that id only where
it would otherwise refuse the key.
"""

from __future__ import annotations

from msgspec.structs import replace

from dida.blobs.references import MAX_ON_LINE, expanded, pack, value_reference
from dida.functions.definition import definition_of
from dida.functions.signature import Signature
from dida.protocols.wire.grammar import MAX_LINE
from dida.protocols.wire.run_ids import computed
from dida.protocols.wire.runs import EarlierEncoding, Input, Run


def with_earlier_encoding(request: Run, target: object, input: Input) -> Run:
    """Return the request, extended by the run ids that it would have had when its task had a single parameter.

    This keeps the request's idempotency key valid. The request is unchanged unless the call passes just the first of
    several parameters. `input` must be the original input, before any part was moved to the blob store.
    """
    if input.form != "named":
        return request
    signature = definition_of(target).signature
    if not isinstance(signature, Signature) or (sole := signature.sole_argument(input)) is None:
        return request

    texts = {each for text in sole.texts for each in _as_sent(text)}
    ids = sorted(computed(request.id or "", text, request.operator, request.application) for text in texts)
    return replace(request, earlier=EarlierEncoding(tuple(ids), sole.forms))


def _as_sent(text: str) -> list[str]:
    """Return the forms in which an input may have been sent, with and without a blob store."""
    text = pack(text, "the input", MAX_ON_LINE)
    reference = value_reference(text)
    if reference and reference.size < MAX_LINE:
        return [text, expanded(text)]
    return [text]
