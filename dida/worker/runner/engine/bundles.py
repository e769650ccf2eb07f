"""Packs the code of an application or a deployment for download by Dask or Ray processes."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from dida.protocols.wire.bundles import has_requirements, pack, parts_of, version_of


class CodeVersion(msgspec.Struct, frozen=True):
    """Describes a code bundle that an engine's process must download from the step's worker."""

    version: str
    parts: int
    has_requirements: bool
    import_timeout: float
    install_timeout: float


class EngineBundle:
    """One code version's files, packed and split into parts for download.

    The constructor blocks, and can raise BadRequest.
    """

    def __init__(self, files: Mapping[str, bytes], import_timeout: float, install_timeout: float) -> None:
        self.parts = parts_of(bundle := pack(files))
        self.described = CodeVersion(
            version_of(bundle), len(self.parts), has_requirements(bundle), import_timeout, install_timeout
        )
