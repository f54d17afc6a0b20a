"""The keeper answers each call in its own thread."""

import subprocess
import sys

import pytest

FIRST_DECODES = """
import itertools, os, sys, threading, msgspec
from weft.clusters.agents.keeper import Part

data = msgspec.json.encode(Part(name="common", bytes=8, header_bytes=8, header_crc32=0, state=None))
data = data[:-1] + b',"slices":{}}'

def decode():
    msgspec.json.decode(data, type=Part)

def switch_threads(*_):
    if next(calls) == switch_at:
        thread = threading.Thread(target=decode)
        thread.start()
        thread.join(1)

for switch_at in range(0, 2500, 50):  # msgspec calls Python functions while it analyzes a type
    if os.fork() == 0:
        calls = itertools.count()
        sys.setprofile(switch_threads)
        decode()
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 0
"""


@pytest.mark.ci
def test_threads_can_decode_their_first_files_at_the_same_time():
    subprocess.run([sys.executable, "-c", FIRST_DECODES], check=True, timeout=120)
