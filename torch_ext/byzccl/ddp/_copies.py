# SPDX-License-Identifier: MIT
"""Copies of a robustified DDP, by copy or pickle: they are not connected, and training one raises.

A copy of a DDP has a Reducer of its own, without the communication hook of the original. Left
alone, it would go on with DDP's mean and no word.
"""

from __future__ import annotations

import weakref
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import NoReturn

import torch
from torch._C._distributed_c10d import GradBucket, Reducer, _register_comm_hook
from torch.nn.parallel import DistributedDataParallel

from byzccl._compiler import outside_compiler
from byzccl.errors import Error

_SAID = (
    "this DistributedDataParallel is a copy of one that was robustified, and is not connected to "
    "the other ranks: call byzccl.ddp.robustify on it, on every rank, before it is trained"
)


class Copied:
    """Stands in a copy where the original has its Robust. Every use of it raises Error."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):  # what copy and pickle look for
            raise AttributeError(name)
        raise Error(_SAID)


def _refuse(state: object, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    def refuse(done: torch.futures.Future[torch.Tensor]) -> torch.Tensor:
        raise Error(_SAID)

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
    return type(model)._pre_forward(model, *inputs, **keywords)


class _PreForward:
    """Replaces the method by which a DDP prepares each forward pass and its reduction.

    A forward pre-hook would not do: replicate() and a direct call of forward() skip those.
    """

    def __init__(self, model: DistributedDataParallel, before: Callable[[], None]) -> None:
        self._model = weakref.ref(model)
        self._method = type(model)._pre_forward
        self._before = before

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        return partial, (_pre_forward_of_copy, self._model())

    @outside_compiler
    def __call__(self, /, *inputs: object, **keywords: object) -> object:
        self._before()
        return self._method(self._model(), *inputs, **keywords)  # type: ignore[arg-type]


class Connection:
    """A forward pre-hook that knows the DDP that was robustified.

    Called by another one, which is a copy, it makes each reduction of that one raise.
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
        # Only now: while a copy is made, it has no Reducer yet.
        if not self.is_of(model) and not self.refuses(model):
            _begin_anew(model)
            self._refusing.add(model.reducer)
            _register_comm_hook(model.reducer, None, _refuse)


def _begin_anew(model: DistributedDataParallel) -> None:
    vars(model).pop("_pre_forward", None)  # a shallow copy has that of the original
    # Else a copy with static_graph takes its first step for a later one, and reduces nothing.
    model._static_graph_delay_allreduce_enqueued = False


def connect(model: DistributedDataParallel, before_forward: Callable[[], None]) -> None:
    """Remembers that `model` is the one that was robustified.

    `before_forward` is called before each of its forward passes, and lives as long as the model.
    """
    vars(model)["_pre_forward"] = _PreForward(model, before_forward)
    model.register_forward_pre_hook(Connection(model))
    # Copies take this hook along, and DDP would register it with another Reducer.
    model._comm_hooks = [(_refuse, None)]


def _connection(model: DistributedDataParallel) -> Connection | None:
    hooks = [hook for hook in model._forward_pre_hooks.values() if isinstance(hook, Connection)]
    return hooks[0] if hooks else None


def is_copy(model: DistributedDataParallel) -> bool:
    """Of a robustified DDP, and not robustified itself."""
    connection = _connection(model)
    return connection is not None and not connection.is_of(model)


def is_robust(model: DistributedDataParallel) -> bool:
    """Robustified itself, and no copy."""
    connection = _connection(model)
    return connection is not None and connection.is_of(model)


def release(model: DistributedDataParallel) -> None:
    """Makes a copy a DDP like any other. Does nothing to a model that is no copy."""
    connection = _connection(model)
    if connection is None or connection.is_of(model):
        return
    # New ones: a shallow copy shares them with the original.
    model._comm_hooks = []
    model._forward_pre_hooks = OrderedDict(
        (key, hook) for key, hook in model._forward_pre_hooks.items() if hook is not connection
    )
    if connection.refuses(model):  # a Reducer takes one hook, and never another
        model.__setstate__(model.__getstate__())
    _begin_anew(model)
