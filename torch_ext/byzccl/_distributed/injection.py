# SPDX-License-Identifier: MIT
"""Faults that a program asks for, to see what the other ranks make of them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

import torch

from byzccl._inputs.arguments import integer_of, text_of, type_name
from byzccl.errors import InvalidArgument

Tamper = Callable[[torch.Tensor], None]
Watcher = Callable[[int], None]


@dataclass(frozen=True)
class Injection:
    """The faults of this rank."""

    tamper: Tamper | None = None
    deceit: str = "none"
    delay_ms: int = 0
    before_message: Watcher | None = None


_NOTHING = Injection()
_current: ContextVar[Injection] = ContextVar("byzccl_injection", default=_NOTHING)


def current() -> Injection:
    """The faults of a communicator or a robustified model that is made now."""
    return _current.get()


@contextmanager
def inject(
    *,
    tamper: Tamper | None = None,
    deceit: str = "none",
    delay_ms: int = 0,
    before_message: Watcher | None = None,
) -> Iterator[None]:
    """Makes this rank misbehave, in every communicator and robustified model that is made inside.

        with byzccl.attack.inject(tamper=lambda gradient: gradient.neg_()):
            robust = byzccl.ddp.robustify(ddp, "krum(f=1)")

    They go on misbehaving after the block. Other threads, and whatever is made outside, do not.
    byzccl.all_reduce keeps its communicators: if the group has used it before, call
    byzccl.forget(group) on every rank first. Of nested blocks only the innermost counts.

    Args:
        tamper: called with each gradient bucket of DDP before it is sent; it may change the bucket.
        deceit: an attack on messages, "equivocate" or "tamper", that this rank carries out. On the
            CPU only.
        delay_ms: holds every message back, to try a slow network. On the CPU only.
        before_message: called before each message leaves, with the number of those that this rank
            has sent over the communicator. There it may end the process, to see what a crash at
            that moment does. On a thread of the communicator's own, and on the CPU only.

    Raises InvalidArgument where `tamper` or `before_message` cannot be called or a value has the
    wrong type. An unknown attack is an error of the communicator that is made inside.
    """
    for function, name in ((tamper, "tamper"), (before_message, "before_message")):
        if function is not None and not callable(function):
            raise InvalidArgument(f"{name} must be callable or None, got {type_name(function)}")
    faults = Injection(
        tamper, text_of(deceit, "deceit"), integer_of(delay_ms, "delay_ms"), before_message
    )
    token = _current.set(faults)
    try:
        yield
    finally:
        _current.reset(token)
