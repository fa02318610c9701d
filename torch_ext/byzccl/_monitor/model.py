# SPDX-License-Identifier: MIT
"""What robustify tells the monitor and the probe about a model."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from typing import NamedTuple, TypeAlias

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl._base.interrupts import tolerating_errors
from byzccl.errors import Error

Parameters: TypeAlias = Mapping[str, torch.Tensor]


class Model(NamedTuple):
    root: torch.nn.Module
    parameters: Parameters
    """The parameters whose gradients the rule reduces, in the same order on all ranks."""
    ddp: DistributedDataParallel | None = None


class WeakModel:
    """Gives the Model when it is called, and does not keep it alive."""

    def __init__(
        self,
        root: torch.nn.Module,
        parameters: Callable[..., Parameters] = lambda root: dict(root.named_parameters()),
        ddp: DistributedDataParallel | None = None,
        has_shards: bool = False,
    ) -> None:
        """`parameters` gets `ddp` if there is one, and else `root`."""
        self.root, self._parameters = weakref.ref(root), parameters
        self._ddp = None if ddp is None else weakref.ref(ddp)
        self.has_shards = has_shards
        """Whether ranks update parameters that others use."""

    def parameter_ids(self) -> set[int]:
        with tolerating_errors():  # The program may have dropped the model or its engine.
            return set(map(id, self().parameters.values()))
        return set()

    def __call__(self) -> Model:
        """Raises Error if the model is gone."""
        root, ddp = self.root(), None if self._ddp is None else self._ddp()
        if root is None or (self._ddp is not None and ddp is None):
            raise Error("the model that was to be checked is gone")
        return Model(root, self._parameters(root if ddp is None else ddp), ddp)
