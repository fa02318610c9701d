# SPDX-License-Identifier: MIT
"""Makes training raise an error on a copied or unpickled robustified DDP, which is not connected.

A copy of a DDP has its own Reducer, without the communication hook of the original. Without this
guard it would silently train with DDP's plain mean.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import NoReturn

import torch
from torch.distributed import GradBucket, Reducer
from torch.nn.parallel import DistributedDataParallel

from byzccl._torch import ddp as torch_ddp
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.modules import forward_pre_hooks, remove_forward_hooks
from byzccl.errors import Error

_Before = Callable[[tuple[object, ...], dict[str, object]], None]

_NOT_CONNECTED = (
    "this DistributedDataParallel is a copy of one that was robustified, and is not connected to "
    "the other ranks: call byzccl.ddp.robustify on it, on every rank, before it is trained"
)


class Copied:
    """The placeholder for a Robust in a copied model. Every use of it raises Error."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):  # copy and pickle probe for special methods
            raise AttributeError(name)
        raise Error(_NOT_CONNECTED)


def _refuse(state: object, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    def refuse(done: torch.futures.Future[torch.Tensor]) -> torch.Tensor:
        raise Error(_NOT_CONNECTED)

    # An exception that is raised in a callback keeps its message on the way through the Reducer.
    done: torch.futures.Future[torch.Tensor] = torch.futures.Future()
    refused = done.then(refuse)
    done.set_result(bucket.buffer())
    return refused


def _pre_forward_of_copy(
    model: DistributedDataParallel, /, *inputs: object, **keywords: object
) -> object:
    """Calls the copy's Connection, which a direct call of forward() has skipped."""
    if connection := _connection(model):
        connection(model, inputs)
    return torch_ddp.pre_forward(model, *inputs, **keywords)


class _PreForward:
    """Replaces the method by which a DDP prepares each forward pass and its reduction.

    A forward pre-hook is not enough: replicate() and a direct call of forward() skip those hooks.
    """

    def __init__(
        self, model: DistributedDataParallel, before: _Before, after: Callable[[], None]
    ) -> None:
        self._model = weakref.ref(model)
        self._before, self._after = before, after

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        return partial, (_pre_forward_of_copy, self._model())

    @outside_compiler
    def __call__(self, /, *inputs: object, **keywords: object) -> object:
        self._before(inputs, keywords)
        moved = torch_ddp.pre_forward(self._model(), *inputs, **keywords)  # type: ignore[arg-type]
        self._after()
        return moved


class Connection:
    """A forward pre-hook that remembers which DDP was robustified.

    If any other DDP calls the hook, that DDP is a copy, and the hook makes its reductions raise.
    """

    def __init__(self, model: DistributedDataParallel | None = None) -> None:
        self._model = None if model is None else weakref.ref(model)
        self._refusing: weakref.WeakSet[Reducer] = weakref.WeakSet()

    def __reduce__(self) -> tuple[type[Connection], tuple[()]]:
        return Connection, ()

    def is_of(self, model: DistributedDataParallel) -> bool:
        return self._model is not None and self._model() is model

    def refuses(self, model: DistributedDataParallel) -> bool:
        return model.reducer in self._refusing

    def __call__(self, model: DistributedDataParallel, inputs: object) -> None:
        # This cannot happen at copy time, when the copy has no Reducer yet.
        if not self.is_of(model) and not self.refuses(model):
            torch_ddp.reset_copy(model)
            self._refusing.add(model.reducer)
            torch_ddp.register_with_reducer(model, _refuse)


def connect(
    model: DistributedDataParallel, before_forward: _Before, after_broadcast: Callable[[], None]
) -> None:
    """Remembers that `model` is the one that was robustified.

    `before_forward` is called with the arguments of each of its forward passes, before that begins.
    `after_broadcast` follows once DDP has prepared the pass. Both live as long as the model.
    """
    torch_ddp.replace_pre_forward(model, _PreForward(model, before_forward, after_broadcast))
    model.register_forward_pre_hook(Connection(model))
    # Copies inherit this hook, and DDP registers it with their new Reducer.
    torch_ddp.set_comm_hooks(model, _refuse)


def _connection(model: DistributedDataParallel) -> Connection | None:
    hooks = [hook for hook in forward_pre_hooks(model) if isinstance(hook, Connection)]
    return hooks[0] if hooks else None


def is_copy(model: DistributedDataParallel) -> bool:
    """Returns whether `model` is a copy of a robustified DDP and was not robustified itself."""
    connection = _connection(model)
    return connection is not None and not connection.is_of(model)


def is_robust(model: DistributedDataParallel) -> bool:
    """Returns whether `model` itself was robustified, rather than copied from one that was."""
    connection = _connection(model)
    return connection is not None and connection.is_of(model)


def release(model: DistributedDataParallel) -> None:
    """Turns a copy into an ordinary DDP. Does nothing if the model is not a copy."""
    connection = _connection(model)
    if connection is None or connection.is_of(model):
        return
    torch_ddp.set_comm_hooks(model)
    remove_forward_hooks(model, lambda hook: hook is connection)
    if connection.refuses(model):  # a Reducer's hook cannot be replaced, so rebuild the Reducer
        model.__setstate__(model.__getstate__())
    torch_ddp.reset_copy(model)
