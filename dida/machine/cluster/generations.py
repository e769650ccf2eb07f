"""Tracks a machine's generation, which each disaster recovery raises, and the highest one it has heard of.

A server that has heard of a higher generation than its own is superseded, and stays stopped. A worker machine restarts
its nodes, and then makes that generation its own. tests/models has a model of these rules.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from dida.base import decoding
from dida.errors import Forbidden, UserError
from dida.protocols.security.files import alone_in, write
from dida.protocols.wire.backups import Generation

OWN = "generation.json"
HEARD = "generation-heard.json"
_PURPOSE = b"dida generation"


class Generations:
    """Reads and writes a machine's own generation, and the highest that it has heard of.

    The files are in its membership directory, or in the `.dida` of a project without a cluster.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def _read(self, name: str) -> Generation:
        try:
            return decoding.decode((self._folder / name).read_bytes(), type=Generation)
        except (FileNotFoundError, NotADirectoryError):
            return Generation()
        except (OSError, msgspec.DecodeError) as problem:
            raise UserError(f"cannot read {self._folder / name} ({problem}): copy it from a server") from None

    def own(self) -> Generation:
        """Return the generation that this machine's nodes belong to."""
        return self._read(OWN)

    def highest(self) -> Generation:
        """Return the highest generation that this machine knows."""
        return max(self.own(), self._read(HEARD), key=lambda each: each.rank)

    def is_behind(self) -> bool:
        """Return True if this machine has heard of a higher generation than its own."""
        return self.highest().rank > self.own().rank

    def adopt(self, generation: Generation) -> None:
        """Make a generation this machine's own."""
        write(self._folder / OWN, msgspec.json.encode(generation), 0o600)

    def begin(self, generation: Generation) -> None:
        """Sign a new generation with the authority's key, and adopt it."""
        from dida.machine.cluster.invitations import sign
        from dida.protocols.security.authority import load_key

        signature = sign(load_key(self._folder / "ca.key"), _PURPOSE, _signed_part(generation))
        self.adopt(msgspec.structs.replace(generation, signature=signature))

    def hear(self, generation: Generation) -> None:
        """Remember another machine's generation if it is the highest so far. Raises Forbidden if it is forged."""
        from dida.machine.cluster.invitations import has_signed
        from dida.protocols.security.authority import load

        own = self.own().founding
        if own and generation.founding and generation.founding != own:
            text = f"{own} and {generation.founding} were founded separately with the same secret"
            raise Forbidden(text, object={"other_founding": True})
        if generation.rank <= self.highest().rank:
            return
        key = load(self._folder / "ca.pem").public_key()
        if not has_signed(key, generation.signature, _PURPOSE, _signed_part(generation)):
            raise Forbidden("the generation is not signed by this cluster's authority")
        with alone_in(self._folder):
            if generation.rank > self.highest().rank:
                write(self._folder / HEARD, msgspec.json.encode(generation), 0o600)


def _signed_part(it: Generation) -> bytes:
    members = it.rank, it.server, it.former, it.system, it.replaced, it.paused_backups
    return msgspec.json.encode(members, order="sorted")
