# SPDX-License-Identifier: MIT
"""Signals whose handlers raise."""

import os
import signal
import threading
from collections.abc import Callable

SOON = 0.3  # seconds until the signal, by when its rank is waiting for another rank


class Preempted(Exception):
    pass


def preempt(signal_number: int, frame: object) -> None:
    raise Preempted("the machine is needed")


# Each entry has the signal, its handler, the exception that the handler raises, and the exception
# that backward() raises if the handler runs inside a tamper function.
SIGNALS = {
    "interrupt": (signal.SIGINT, signal.default_int_handler, KeyboardInterrupt, KeyboardInterrupt),
    "termination": (signal.SIGTERM, preempt, Preempted, RuntimeError),
    "timer": (signal.SIGALRM, preempt, Preempted, RuntimeError),
}


def send_soon(kind: str, then: Callable[[], None] = lambda: None) -> None:
    """After SOON seconds, a thread sends the signal to this process and calls `then`."""
    number, handler, *_ = SIGNALS[kind]
    signal.signal(number, handler)

    def send() -> None:
        os.kill(os.getpid(), number)
        then()

    threading.Timer(SOON, send).start()
