# SPDX-License-Identifier: MIT
"""The last forward pass of the training, which a probe repeats."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from byzccl._torch.autograd import is_in_backward
from byzccl._torch.isolation import is_isolated

_PLAIN = {type(None), bool, int, float, str, slice, range, torch.Size, torch.dtype, torch.device}
_MAX_VALUES = 1000
"""Every step pays for the walk through its inputs."""


def is_of_training() -> bool:
    """Activation checkpointing and the probe run forward passes too."""
    return torch.is_grad_enabled() and not is_in_backward() and not is_isolated()


def autocast_of(device: torch.device) -> torch.dtype | None:
    return torch.get_autocast_dtype(device.type) if torch.is_autocast_enabled(device.type) else None


class Pass(NamedTuple):
    """The inputs of one forward pass."""

    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    random_state: Sequence[Any] = ()
    """The states of the global generators; without them, they are seeded."""


class Call(NamedTuple):
    """A forward pass of the training. It must not keep the model alive."""

    step: int
    module: weakref.ref[torch.nn.Module]
    forward: object
    """What a framework has put in the place of the module's forward() for this call, or None."""
    inputs: Pass | WeakInputs
    autocast: torch.dtype | None


def call_of(
    step: int, module: torch.nn.Module, inputs: Pass | WeakInputs, device: torch.device
) -> Call:
    return Call(step, weakref.ref(module), vars(module).get("forward"), inputs, autocast_of(device))


class LastPass:
    def __init__(self) -> None:
        self.call: Call | None = None
        """The first forward pass of `step`."""
        self.step = -1
        """The last step in which the training has run a forward pass."""

    def note_weakly(
        self,
        step: int,
        module: torch.nn.Module,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        device: torch.device,
    ) -> None:
        if step != self.step:
            self.step, self.call = step, call_of(step, module, WeakInputs(args, kwargs), device)


class WeakInputs:
    """It copies built-in containers and plain values, and refers weakly to everything else."""

    def __init__(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self._count = 0
        try:
            self._inputs = self._map(weakref.ref, (args, kwargs))
        except (TypeError, OverflowError):  # Some classes allow no weak reference.
            self._inputs = None

    def get(self) -> tuple[Sequence[Any], Mapping[str, Any]] | None:
        """Returns the arguments and the keywords, if the program still has all of them."""
        self._count = 0
        try:
            return self._map(_referent, self._inputs)  # type: ignore[no-any-return]
        except ReferenceError:
            return None

    def _map(self, convert: Callable[[Any], Any], value: Any) -> Any:
        self._count += 1
        if self._count > _MAX_VALUES:
            raise OverflowError
        kind = type(value)
        if kind in _PLAIN:
            return value
        if kind is dict:
            return {key: self._map(convert, item) for key, item in value.items()}
        if kind in (list, tuple):
            return kind([self._map(convert, item) for item in value])
        if isinstance(value, tuple) and hasattr(kind, "_make"):
            return kind._make([self._map(convert, item) for item in value])
        return convert(value)


def _referent(reference: weakref.ref[Any]) -> object:
    if (value := reference()) is None:
        raise ReferenceError
    return value
