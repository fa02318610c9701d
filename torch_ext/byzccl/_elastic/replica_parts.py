# SPDX-License-Identifier: MIT
"""The state that all replicas of a model share, as named tensors."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, MutableMapping
from typing import Any, NamedTuple

import torch

from byzccl._inputs.arguments import dense_of, type_name
from byzccl.errors import InvalidArgument


class Part(NamedTuple):
    """One tensor of a replica, or plain numbers from its optimizer packed into a tensor."""

    name: str
    tensor: torch.Tensor
    put: Callable[[torch.Tensor], None] | None = None
    """Writes the values back if the part consists of plain numbers."""
    is_buffer: bool = False

    def take(self, flat: torch.Tensor) -> None:
        """Writes `flat`, the part's tensor or a contiguous copy of it, into the replica."""
        if flat.data_ptr() != self.tensor.data_ptr():
            self.tensor.copy_(flat)
        if self.put is not None:
            self.put(flat)


def _local(tensor: torch.Tensor) -> torch.Tensor:
    """Returns this rank's shard of a DTensor, and any other tensor unchanged."""
    shard = getattr(tensor, "to_local", None)
    return tensor if shard is None else shard()


def _of_module(module: torch.nn.Module, ignored: Collection[str]) -> Iterator[Part]:
    for name, parameter in module.named_parameters():
        if name not in ignored:
            yield Part(name, dense_of(_local(parameter.detach()), name))
    for name, buffer in module.named_buffers():
        if name not in ignored:
            yield Part(name, dense_of(_local(buffer.detach()), name), is_buffer=True)


def _split(number: float) -> tuple[float, float]:
    """Returns two floats whose sum is exactly `number`; one would round integers above 2^53."""
    rounded = float(number)
    return rounded, float(number - int(rounded)) if isinstance(number, int) else 0.0


def _joined(old: float, rounded: float, rest: float) -> float:
    """Inverts _split(). The result has the type of `old` if that type can hold it."""
    if not rounded.is_integer():
        return rounded
    if isinstance(old, float) and not rest:
        return rounded
    whole = int(rounded) + int(rest)
    return bool(whole) if isinstance(old, bool) and whole in (0, 1) else whole


def _numbers(name: str, holder: MutableMapping[Any, Any], key: object) -> Part | None:
    """Returns a part for a number, or a tuple or list of numbers; None for any other value."""
    value = holder[key]
    numbers = value if isinstance(value, (tuple, list)) else (value,)
    if not numbers or not all(isinstance(number, (int, float)) for number in numbers):
        return None

    def put(tensor: torch.Tensor) -> None:
        pairs = tensor.view(-1, 2).tolist()
        new = [_joined(old, *pair) for old, pair in zip(numbers, pairs, strict=True)]
        if isinstance(value, tuple):
            holder[key] = tuple(new)
        else:
            holder[key] = new if isinstance(value, list) else new[0]

    halves = [half for number in numbers for half in _split(number)]
    return Part(name, torch.tensor(halves, dtype=torch.float64, device="cpu"), put)


def _of_mapping(holder: MutableMapping[Any, Any], whose: str) -> Iterator[Part]:
    """Yields the tensors and numbers in `holder`, sorted by key."""
    for key in sorted(holder, key=str):
        name = f"{key} of {whose}"
        if isinstance(holder[key], torch.Tensor):
            yield Part(name, dense_of(_local(holder[key].detach()), name))
        elif numbers := _numbers(name, holder, key):
            yield numbers


def _of_optimizer(optimizer: torch.optim.Optimizer, names: dict[int, str]) -> Iterator[Part]:
    for number, group in enumerate(optimizer.param_groups):
        yield from _of_mapping(group, f"parameter group {number}")
        for at, parameter in enumerate(group["params"]):
            whose = names.get(id(parameter), f"parameter {at} of group {number}")
            # Use get(), because indexing this defaultdict would create an entry.
            yield from _of_mapping(optimizer.state.get(parameter, {}), whose)


def parts_of(
    module: torch.nn.Module, optimizer: object = None, ignored: Collection[str] = ()
) -> list[Part]:
    """Returns the parameters, buffers and optimizer state, in the same order on all ranks.

    Raises InvalidArgument if a tensor is not dense or `optimizer` is not an optimizer.
    """
    parts = list(_of_module(module, ignored))
    if optimizer is None:
        return parts
    if not hasattr(optimizer, "param_groups") or not hasattr(optimizer, "state"):
        raise InvalidArgument(f"optimizer must be one of torch's, got {type_name(optimizer)}")
    names = {id(parameter): name for name, parameter in module.named_parameters()}
    return [*parts, *_of_optimizer(optimizer, names)]  # type: ignore[arg-type]
