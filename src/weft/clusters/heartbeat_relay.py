"""A program that copies a channel's messages from stdin to stdout, and adds heartbeats while there are none.

It runs in its own session in front of ssh, so that an agent keeps waiting for a launcher that is only suspended. It
exits with the launcher or with ssh, and imports only the standard library.
"""

import os
import select
import sys

HEARTBEAT = b"\1\0\0\0\x80"  # an empty message, as ``Pipe`` encodes it
HEARTBEAT_MS = 500


def receive(size: int) -> bytearray:
    data = bytearray()
    poll = select.poll()
    poll.register(0, select.POLLIN)
    poll.register(1, select.POLLERR)  # ssh has exited
    while len(data) < size:
        if [fd for fd, _ in poll.poll(HEARTBEAT_MS)] == [0]:
            data += os.read(0, size - len(data)) or sys.exit()
        else:
            os.write(1, HEARTBEAT)
    return data


if __name__ == "__main__":
    while True:
        header = receive(4)
        sys.stdout.buffer.write(header + receive(int.from_bytes(header, "little")))
        sys.stdout.flush()
