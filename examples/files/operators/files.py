"""Count the words in a directory: split it into batches, process them in parallel, and merge the counts."""

from collections import Counter
from pathlib import Path

import dida


@dida.task
def split(directory: str, size: int) -> list[list[str]]:
    paths = sorted(str(path.resolve()) for path in Path(directory).iterdir() if path.is_file())
    return [paths[start : start + size] for start in range(0, len(paths), size)]


@dida.task(retries=2)
def count(paths: list[str]) -> dict[str, int]:
    return dict(Counter(word for path in paths for word in Path(path).read_text().lower().split()))


@dida.task(engine="dask", cores=1, memory="100MB", retries=2)
def count_on_dask(paths: list[str]) -> dict[str, int]:
    return count(paths)


@dida.flow
async def top_words(flow: dida.Flow, directory: str, dask: bool = False, batch: int = 2) -> list[tuple[str, int]]:
    batches = await flow.call(split, directory, batch)
    if dask:
        counts = await flow.options(queue="cluster").map(count_on_dask, batches, concurrency=200)
    else:
        counts = await flow.map(count, batches)
    total: Counter[str] = Counter()
    for each in counts:
        total.update(each)
    return total.most_common(2)
