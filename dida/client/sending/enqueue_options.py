"""The options of a task's `options` method, which are the run options and one about the send itself."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dida.protocols.wire.options import RunOptions

ON_COMMIT = "enqueue_on_commit"


class EnqueueOptions(RunOptions, total=False):
    """The options of a task's `options` method."""

    enqueue_on_commit: bool


def run_options(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return those of the `EnqueueOptions` that apply to the run, and not to how it is sent."""
    return {name: value for name, value in options.items() if name != ON_COMMIT}
