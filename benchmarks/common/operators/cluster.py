"""Operators on a Dask cluster."""

from time import sleep

from benchmarks.common.operators.plain import PlainOperator


class DaskOperator(PlainOperator):
    """Passes on what it was given, on the cluster."""

    engine = "dask"


class LateOperator(PlainOperator):
    """Is given up after a second, long before it returns."""

    engine = "dask"
    timeout = 1.0

    def process_record(self, meta: object, input: str, previous_output: str) -> str:
        sleep(5)
        return ""
