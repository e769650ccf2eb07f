from zope.interface import implementer

from dida.interfaces import IOperator


@implementer(IOperator)
class GreetingOperator:
    """Writes a greeting for `input` and returns it with its version."""

    def configure_storage(self, storage):
        self.storage = storage

    async def process_record(self, meta, input, previous_output):
        await self.storage.write("greeting of " + input, "hello, " + input)
        record = await self.storage.read("greeting of " + input)
        return f"{record.value} ({record.version})"


class VisitsOperator:
    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        while True:
            visits = self.storage.read(input).value
            if self.storage.update_if_value_is(input, visits, str(int(visits) + 1)) is not None:
                return visits


class FlakyOperator:
    """Asks something that fails now and then."""

    timeout = 2.5  # seconds for one execution, in place of the worker's --operator-timeout
    retries = 3  # after a failure (also a time-out) it is tried again, so often
    backoff = 0.1  # seconds before that; twice as long each further time
    # isolation = "process", engine = "dask": see below

    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        record = self.storage.read(input)
        if record.value == "not yet":
            raise LookupError("it is not there yet")
        return record.value


class SellOperator:
    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        while True:
            stock = self.storage.read(input).value
            if stock == "0":
                return "sold out"
            if self.storage.update_if_value_is(input, stock, str(int(stock) - 1)) is not None:
                return f"sold number {stock}"


class GreetOperator:
    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        self.storage.write(input, f"hello {input}")
        return self.storage.read(input).value


class ShoutOperator(GreetOperator):
    async def process_record(self, meta, input, previous_output):
        await self.storage.write(input, previous_output.upper())
        return previous_output.upper() + "!"
