"""Decides whether a disk is nearly full."""

LOW_SPACE = 5 * 2**30


def is_nearly_full(free: float, size: float) -> bool:
    """Return True if fewer bytes are free than LOW_SPACE, and less than a tenth of the disk's size."""
    return free < min(LOW_SPACE, size / 10)
