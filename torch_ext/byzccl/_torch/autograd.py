# SPDX-License-Identifier: MIT
"""The state of autograd's engine, and the hooks and version counters of tensors."""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch.autograd import Variable
from torch.autograd.grad_mode import _unsafe_preserve_version_counter


def current_task() -> int:
    """Returns the id of the backward pass that this thread runs, or -1."""
    return int(torch._C._current_graph_task_id())


def is_in_backward() -> bool:
    return current_task() != -1


def works_for(thread: int) -> bool:
    """Returns whether this is `thread`, or may be one that runs its backward pass on a GPU."""
    return threading.get_ident() == thread or (is_in_backward() and torch.cuda.is_initialized())


def at_end_of_backward(call: Callable[[], None]) -> None:
    """Schedules `call` at the end of the user's backward pass, after the callbacks so far.

    It may only be called during a backward pass.

    Reentrant activation checkpointing runs an inner pass within a node of the outer one. That node
    is still the current one when the inner pass ends, and forwards the call to the outer pass.
    """

    def at_end() -> None:
        outer = torch._C._current_autograd_node()
        if outer is None:
            call()
            return

        def hand_on(*_: object) -> None:
            handle.remove()
            at_end_of_backward(call)

        handle = outer.register_hook(hand_on)

    Variable._execution_engine.queue_callback(at_end)


def version_of(tensor: torch.Tensor) -> int:
    """Returns the counter that operations in place increment. An inference tensor has none."""
    return 0 if tensor.is_inference() else tensor._version


def keeping_versions(tensors: Iterable[torch.Tensor]) -> AbstractContextManager[None]:
    return _unsafe_preserve_version_counter(tuple(t for t in tensors if not t.is_inference()))


def accumulation_hooks(leaf: torch.Tensor) -> dict[int, Any]:
    """Returns the hooks that follow an accumulation. Deleting an entry removes that hook."""
    return leaf._post_accumulate_grad_hooks or {}


@contextmanager
def without_accumulation_hooks(leaf: torch.Tensor) -> Iterator[None]:
    hooks = accumulation_hooks(leaf)
    saved = dict(hooks)
    hooks.clear()
    try:
        yield
    finally:
        hooks.update(saved)


@contextmanager
def removing_new_hooks(leaf: torch.Tensor) -> Iterator[None]:
    known = {*(leaf._backward_hooks or ()), *accumulation_hooks(leaf)}
    try:
        yield
    finally:
        for hooks in (leaf._backward_hooks or {}, accumulation_hooks(leaf)):
            for key in hooks.keys() - known:
                del hooks[key]


@contextmanager
def running_first(node: Any) -> Iterator[None]:
    """Makes the engine run `node` as soon as its inputs are ready, however old it is."""
    number = node._sequence_nr()
    node._set_sequence_nr(2**62)
    try:
        yield
    finally:
        node._set_sequence_nr(number)
