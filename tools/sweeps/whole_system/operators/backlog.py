"""The tasks and workflows with which `tools.sweeps.whole_system.full_storage` fills the storage."""

import dida
from tools.sweeps.whole_system import world


def call_service(result_size: int) -> str:
    if ("service", "up") not in world.current.notes:
        raise ConnectionError("connection refused " * 12)
    return "r" * result_size


@dida.task(loop="twisted", retries=1000, backoff=20, max_backoff=20)
async def patient(text: str, result_size: int) -> str:
    return call_service(result_size)


@dida.task(loop="twisted")
async def apologise(failure: dida.Failure) -> None:
    pass


@dida.task(loop="twisted", retries=1, backoff=10, on_failure=apologise)
async def impatient(text: str, result_size: int) -> str:
    return call_service(result_size)


@dida.task(loop="twisted")
async def refund(text: str) -> None:
    pass


@dida.flow
async def process(flow: dida.Flow, text: str, result_size: int) -> str:
    await flow.options(undo=refund).call(refund, "")
    await flow.gather(*(flow.call(patient, text, result_size) for _ in range(2)))
    return await flow.call(patient, "", result_size)


@dida.flow
async def campaign(flow: dida.Flow, letters: int, size: int, prefix: str) -> None:
    await flow.sleep(10)
    texts = (prefix + flow.random.randbytes(size // 2).hex() for _ in range(letters))
    await flow.gather(*(flow.call(patient, text, 0) for text in texts))
