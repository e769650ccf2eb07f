"""The help that a node gives people who type requests: the text of `help`, and the hint for an unknown verb."""

from __future__ import annotations

from collections.abc import Mapping

from dida.base.permissions import Permission
from dida.errors import UnknownVerb
from dida.protocols.wire.grammar import MAX_NAME
from dida.protocols.wire.messages import Form, Request, form_of

_SYNONYMS = {
    "bye": "quit",
    "cas": "updateif",
    "exit": "quit",
    "get": "read",
    "logout": "quit",
    "ls": "list",
    "put": "write",
    "q": "quit",
    "set": "write",
}


def forms_for(verb: str | None, vocabulary: Mapping[str, type[Request]]) -> list[Form]:
    """Return the syntax of one verb, or of all verbs if `verb` is None. Raises UnknownVerb."""
    if verb is None:
        return [form_of(kind) for kind in vocabulary.values()]
    if verb.lower() not in vocabulary:
        raise UnknownVerb(verb)
    return [form_of(vocabulary[verb.lower()])]


def text(verb: str | None, vocabulary: Mapping[str, type[Request]]) -> bytes:
    """Return the reply to an untagged `help`. Raises UnknownVerb."""
    forms = forms_for(verb, vocabulary)
    # The end of a long list is what stays on the screen, so people's verbs come last.
    forms.sort(key=lambda form: form.permission is not Permission.NODE)

    width = max(len(form.usage) for form in forms)
    lines = [f"{form.usage:{width}}  {form.permission:6}  {form.about}" for form in forms]
    if verb is not None:
        lines.append(f"  fields of its JSON object: {', '.join(sorted(forms[0].names))}")
    return "\r\n".join([*lines, "ok"]).encode()


def hint(word: str, vocabulary: Mapping[str, type[Request]]) -> str:
    """Return advice for somebody who has typed a word that is not a verb."""
    from difflib import get_close_matches

    word = word[:MAX_NAME].lower()
    meant = _SYNONYMS.get(word, word)
    if meant in vocabulary:
        return f"did you mean {meant}?"

    verbs = [verb for verb, kind in vocabulary.items() if kind.permission is not Permission.NODE]
    if near := get_close_matches(word, verbs, n=1, cutoff=0.65):
        return f"did you mean {near[0]}?"
    return "help lists the verbs"
