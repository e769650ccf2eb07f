"""The interfaces between operators and the system: what an operator is, and the storage that it uses."""

from __future__ import annotations

from zope.interface import Attribute, Interface

from dida.base.records import Access, Change, Record

__all__ = ["ENGINES", "Access", "Change", "IOperator", "IStorage", "Record"]

ENGINES = ("dask", "ray")
"""The valid values of an operator class's `engine` attribute."""


class IOperator(Interface):
    """One step of a chain. The class takes no arguments; each execution creates a new object."""

    def configure_storage(storage):  # type: ignore[no-untyped-def] # noqa: N805
        """Receive the `IStorage` that `process_record` will use."""

    def process_record(meta, input, previous_output):  # type: ignore[no-untyped-def] # noqa: N805
        """Return the operator's output, a string.

        `meta` is the `dida.protocols.wire.records.StepMeta` of the run, `input` the client's string, and
        `previous_output` the output of the previous operator (the empty string for the first operator). An ordinary
        method runs in a thread and its storage calls block. An `async def` method awaits its storage calls; it runs on
        the reactor, or on an asyncio loop if the class has `loop = "asyncio"`. With `engine = "dask"` a Dask cluster
        executes it.
        """


class IStorage(Interface):
    """The storage as an operator uses it. An `async def` operator awaits every call.

    Every call may raise `dida.errors.DidaError`; its `code` names the problem.
    """

    deadline = Attribute("timeout for one call, in seconds")

    def read(key, version=None):  # type: ignore[no-untyped-def] # noqa: N805
        """Return the newest `Record`, or that `Version` of it. Errors: no-such-record and no-such-version."""

    def write(key, value):  # type: ignore[no-untyped-def] # noqa: N805
        """Write a new version and return its `Version`."""

    def update_if_value_is(key, old, new):  # type: ignore[no-untyped-def] # noqa: N805
        """Compare and swap: return the new `Version`, or None if the value is not `old` (or there is no record)."""

    def replace(key, version, new):  # type: ignore[no-untyped-def] # noqa: N805
        """Compare and swap by version: return the new `Version`, or None if the newest one is not `version`."""

    def create(key, value):  # type: ignore[no-untyped-def] # noqa: N805
        """Write the first version of a record and return its `Version`, or None if there is a record."""

    def delete(key, version=None):  # type: ignore[no-untyped-def] # noqa: N805
        """Delete a record and return the deletion's `Version`; None if it is missing or `version` is not the newest."""
