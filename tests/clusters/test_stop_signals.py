"""The stop signals in a program that has handlers of its own."""

import signal

from weft.clusters.interrupts import Interrupts


def test_a_program_keeps_its_own_handler():
    received = []
    before = signal.signal(signal.SIGUSR1, lambda number, _: received.append(number))
    try:
        with Interrupts(), Interrupts() as interrupts:
            interrupts.training = True
            signal.raise_signal(signal.SIGUSR1)
            signal.raise_signal(signal.SIGUSR2)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert received == [signal.SIGUSR1]
    assert interrupts.signal == signal.SIGUSR2
