# SPDX-License-Identifier: MIT
"""Makes a probe's pass independent of the contexts in which the training has started it.

The patches pass the calls of other threads on. The compiler's stance applies to all threads, as do
the global generators that a probe seeds.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parametrize
from torch.utils import checkpoint

from byzccl._torch.autograd import works_for
from byzccl._torch.requirements import require

_running = threading.local()


def check() -> None:
    """Raises InvalidArgument if this torch lacks what a probe needs."""
    require(
        torch,
        """_C._autograd._top_saved_tensors_default_hooks _C._DisableTorchDispatch
        _C._dispatch_get_all_op_names library._scoped_library nn.utils.parametrize._cache
        nn.parallel.DistributedDataParallel._active_ddp_module""",
    )


def is_isolated() -> bool:
    """Returns whether the current forward pass belongs to a probe."""
    return getattr(_running, "value", False)


@contextmanager
def isolated() -> Iterator[None]:
    with ExitStack() as stack:
        stack.enter_context(_patched(_running, "value", True))
        # Ranks may have compiled different kernels, with different random numbers. A recompilation
        # for another rank's shapes would also change the kernels of the training.
        stack.enter_context(torch.compiler.set_stance("force_eager"))
        stack.enter_context(torch.jit.optimized_execution(False))
        active = DistributedDataParallel._active_ddp_module
        stack.callback(setattr, DistributedDataParallel, "_active_ddp_module", active)
        stack.enter_context(_redirected(checkpoint.CheckpointFunction, "apply", _checkpoint))
        stack.enter_context(_patched(parametrize, "_cache", _ThreadCache(parametrize._cache)))
        if torch._C._autograd._top_saved_tensors_default_hooks(True) is not None:
            stack.enter_context(torch.autograd.graph.saved_tensors_hooks(_detach, lambda x: x))
        yield


def instead_of_backward(call: Callable[..., None]) -> AbstractContextManager[None]:
    return _redirected(torch.autograd, "backward", call)


def _redirected(owner: object, name: str, call: Callable[..., Any]) -> AbstractContextManager[None]:
    original, thread = getattr(owner, name), threading.get_ident()

    def choose(*args: object, **kwargs: object) -> Any:
        return (call if works_for(thread) else original)(*args, **kwargs)

    return _patched(owner, name, choose)


@contextmanager
def _patched(owner: object, name: str, value: object) -> Iterator[None]:
    original = vars(owner).get(name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        if original is None:
            delattr(owner, name)
        elif vars(owner)[name] is value:  # The end of parametrize.cached() assigns a new cache.
            setattr(owner, name, original)


class _ThreadCache:
    """Gives this thread an empty cache of parametrizations, while the others keep `shared`."""

    def __init__(self, shared: dict[Any, Any]) -> None:
        self._shared, self._own, self._thread = shared, dict[Any, Any](), threading.get_ident()

    def _current(self) -> dict[Any, Any]:
        return self._own if works_for(self._thread) else self._shared

    def get(self, key: object) -> object:
        return self._current().get(key)

    def __setitem__(self, key: object, value: object) -> None:
        self._current()[key] = value


def _detach(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach()


def _checkpoint(function: Callable[..., Any], preserves: bool, *args: object) -> Any:
    """Replaces reentrant activation checkpointing, which autograd.grad() does not support."""
    return checkpoint.checkpoint(function, *args, use_reentrant=False, preserve_rng_state=preserves)
