"""Shows what one part of a node contributes to the node's status."""

from dida.protocols.wire.status import SchedulerStatus, fields_of


def filled_by(part, kind=SchedulerStatus):
    """Return, as JSON, the fields that a part's `fill_status` changes in a blank status."""
    status, blank = kind(), fields_of(kind())
    part.fill_status(status)
    return {name: value for name, value in fields_of(status).items() if name not in blank or value != blank[name]}
