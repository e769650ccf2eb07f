"""The log of `dida worker` while the platform's collector does not read it."""

import os
import re
from concurrent.futures import ThreadPoolExecutor

from dida.supervisor.foreground import output


def test_a_stalled_reader_blocks_nothing_and_learns_what_it_has_missed(monkeypatch):
    reading, writing = os.pipe()
    monkeypatch.setattr(output, "STDOUT", writing)
    log = output.Output(is_json=False)
    texts = [f"{number}:{'x' * 100_000}" for number in range(200)]

    def write_all():
        for text in texts:
            log({"log_namespace": "dida.test", "log_time": 0, "log_format": text})

    with ThreadPoolExecutor() as threads, open(reading) as pipe:
        with open(writing, "wb"):
            threads.submit(write_all).result(60)
            content = threads.submit(pipe.read)
            log.flush()
        *lines, notice = content.result().splitlines()
    assert [line.split()[-1] for line in lines] == texts[: len(lines)]
    assert int(re.search(r"dropped (\d+)", notice)[1]) == len(texts) - len(lines)
