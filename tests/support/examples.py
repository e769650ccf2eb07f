"""Hypothesis profiles, which also decide how many seeds or samples a generated test tries."""

import os

from hypothesis import HealthCheck, settings

FULL_EXAMPLES = 100

settings.register_profile("default", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("ci", settings.get_profile("default"), derandomize=True, print_blob=True)
_usual = "ci" if os.environ.get("CI") else "default"
settings.register_profile("quick", settings.get_profile(_usual), max_examples=FULL_EXAMPLES // 4)
settings.register_profile("thorough", settings.get_profile("default"), max_examples=10_000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", _usual))


def examples(full: int) -> int:
    """Return how many generated cases to try: `full`, or a quarter of them in the profile of `make test`."""
    share = min(1, settings().max_examples / FULL_EXAMPLES)
    return max(1, round(full * share))
