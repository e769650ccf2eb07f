"""Decides whether a disk is nearly full."""

LOW_SPACE_BYTES = 5 * 2**30


def is_nearly_full(free: float, size: float) -> bool:
    """Return True if fewer bytes are free than LOW_SPACE_BYTES, and less than a tenth of the disk's size."""
    return free < min(LOW_SPACE_BYTES, size / 10)
