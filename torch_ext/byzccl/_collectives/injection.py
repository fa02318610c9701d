# SPDX-License-Identifier: MIT
"""Fault injection, to test how the other ranks handle a faulty one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

import torch

from byzccl._base.arguments import integer_of, text_of, type_name
from byzccl.errors import InvalidArgument

Tamper = Callable[[torch.Tensor], None]
Watcher = Callable[[int], None]


@dataclass(frozen=True)
class Injection:
    """The faults that are injected on this rank."""

    tamper: Tamper | None = None
    deceit: str = "none"
    delay_ms: int = 0
    before_message: Watcher | None = None
    deceit_if: Callable[[], bool] | None = None


_NOTHING = Injection()
_current: ContextVar[Injection] = ContextVar("byzccl_injection", default=_NOTHING)


def current() -> Injection:
    """Returns the faults that apply to a communicator or robustified model that is created now."""
    return _current.get()


@contextmanager
def inject(
    *,
    tamper: Tamper | None = None,
    deceit: str = "none",
    delay_ms: int = 0,
    before_message: Watcher | None = None,
    deceit_if: Callable[[], bool] | None = None,
) -> Iterator[None]:
    """Makes this rank misbehave in the communicators and robustified models created in the block.

        with byzccl.attack.inject(tamper=lambda gradient: gradient.neg_()):
            robust = byzccl.ddp.robustify(ddp, "krum(f=1)")

    These objects keep misbehaving after the block. Objects that are created outside it, or by other
    threads, are not affected. byzccl.all_reduce caches its communicators: if the group has used it
    before, call byzccl.forget(group) on every rank first. If blocks are nested, only the innermost
    applies. Faults in messages end when the ranks reconnect under `survive=True`.

    Args:
        tamper: called with each gradient bucket of DDP before it is sent; it may change the bucket.
        deceit: an attack on messages, "equivocate" or "tamper", that this rank carries out. On the
            CPU only.
        delay_ms: delays every message, to simulate a slow network. On the CPU only.
        before_message: called before each message is sent, with the number of messages that this
            rank has sent over the communicator. It may end the process, to test a crash at that
            moment. It runs on a thread of the communicator. On the CPU only.
        deceit_if: `deceit` alters a message only if this returns True, as `lambda: step >= 100`
            does from step 100 on. It runs on a thread of the communicator.

    Raises InvalidArgument if a function is not callable or a value has the wrong type.
    An unknown attack raises an error when a communicator is created in the block.
    """
    functions = {"tamper": tamper, "before_message": before_message, "deceit_if": deceit_if}
    for name, function in functions.items():
        if function is not None and not callable(function):
            raise InvalidArgument(f"{name} must be callable or None, got {type_name(function)}")
    faults = Injection(
        tamper,
        text_of(deceit, "deceit"),
        integer_of(delay_ms, "delay_ms"),
        before_message,
        deceit_if,
    )
    token = _current.set(faults)
    try:
        yield
    finally:
        _current.reset(token)
