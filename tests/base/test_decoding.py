"""Threads that decode a class for the first time together do not crash their process."""

import subprocess
import sys

import pytest

RACE = """
import dataclasses, threading, msgspec
from concurrent.futures import ThreadPoolExecutor
from dida.base import decoding

describing, finished = threading.Event(), threading.Event()

def pause():
    describing.set()
    finished.wait(0.2)
    return int

class Inner(msgspec.Struct):
    number: "pause()"

class Outer(msgspec.Struct):
    inner: Inner

text, data = '{"inner": {"number": 7}}', {"inner": {"number": 7}}
first = ThreadPoolExecutor().submit(lambda: READ)
describing.wait()
second = READ
finished.set()
assert first.result() == second == Outer(Inner(7))
"""


@pytest.mark.parametrize(
    "read",
    ["decoding.decode(text, type=Outer)", "decoding.convert(data, Outer)", "decoding.decoder(Outer).decode(text)"],
)
def test_a_second_thread_waits_until_the_class_is_described(read):
    subprocess.run([sys.executable, "-c", RACE.replace("READ", read)], check=True, timeout=60)
