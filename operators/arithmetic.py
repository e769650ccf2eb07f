"""Example operators that work on integers in records."""

from zope.interface import implementer

from dida.interfaces import IOperator, IStorage
from dida.protocols.wire.records import Meta


@implementer(IOperator)
class AddOperator:
    """Adds one to the integer at key `input`, and also reads the key `input + 1`.

    The output is the new value. It is `int_conversion_failed` if the old value or `input` itself is not an integer.
    Either way, the output is written at key `input`. Reading a missing record fails the step.
    """

    def configure_storage(self, storage: IStorage) -> None:
        self.storage = storage

    def process_record(self, meta: Meta, input: str, previous_output: str) -> str:
        record = self.storage.read(input)
        try:
            neighbour = str(int(input) + 1)
            output = str(int(record.value) + 1)
        except ValueError:
            output = "int_conversion_failed"
        else:
            self.storage.read(neighbour)
        self.storage.write(input, output)
        return output


@implementer(IOperator)
class UpdateAndChainOperator:
    """Sets the record at key `input` to `success`, if it still holds the previous operator's output.

    It then tries the same conditional update with `failure`. That is normally refused, unless the previous output is
    itself `success`. Returns `end`.
    """

    def configure_storage(self, storage: IStorage) -> None:
        self.storage = storage

    def process_record(self, meta: Meta, input: str, previous_output: str) -> str:
        self.storage.update_if_value_is(input, previous_output, "success")
        self.storage.update_if_value_is(input, previous_output, "failure")
        return "end"


@implementer(IOperator)
class IncrementOperator:
    """Increments the integer at key `input` and returns it, or `int_conversion_failed` if it is not an integer.

    Two runs at once may both write the same number; CounterOperator is for when that matters.
    """

    def configure_storage(self, storage: IStorage) -> None:
        self.storage = storage

    async def process_record(self, meta: Meta, input: str, previous_output: str) -> str:
        record = await self.storage.read(input)
        try:
            value = str(int(record.value) + 1)
        except ValueError:
            return "int_conversion_failed"
        await self.storage.write(input, value)
        return value


@implementer(IOperator)
class CounterOperator:
    """Increments the integer at key `input` and returns it. Concurrent runs get different numbers.

    After a conflict it retries with the current value: a read after a failed `update_if_value_is` returns the record
    that made it fail. It raises after ATTEMPTS conflicts.
    """

    ATTEMPTS = 1000

    def configure_storage(self, storage: IStorage) -> None:
        self.storage = storage

    async def process_record(self, meta: Meta, input: str, previous_output: str) -> str:
        for _ in range(self.ATTEMPTS):
            record = await self.storage.read(input)
            try:
                count = str(int(record.value) + 1)
            except ValueError:
                return "int_conversion_failed"
            if await self.storage.update_if_value_is(input, record.value, count) is not None:
                return count
        raise RuntimeError(f"beaten to it {self.ATTEMPTS} times")
