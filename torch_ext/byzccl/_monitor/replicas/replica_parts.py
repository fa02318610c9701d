# SPDX-License-Identifier: MIT
"""The state that all replicas of a model share, as named tensors."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, MutableMapping, Set
from typing import Any, NamedTuple

import torch

from byzccl._base.arguments import dense_of, to_local, type_name
from byzccl._torch import pytree
from byzccl.errors import InvalidArgument


class Part(NamedTuple):
    """One tensor of a replica, or plain numbers from its optimizer packed into a tensor."""

    name: str
    tensor: torch.Tensor
    put: Callable[[torch.Tensor], None] | None = None
    """Writes the values back if `tensor` stands for plain numbers or a sparse tensor."""
    is_buffer: bool = False

    def take(self, flat: torch.Tensor) -> None:
        """Writes `flat`, the part's tensor or a contiguous copy of it, into the replica."""
        if flat.data_ptr() != self.tensor.data_ptr():
            self.tensor.copy_(flat)
        if self.put is not None:
            self.put(flat)


def _of_module(module: torch.nn.Module, ignored: Collection[str]) -> Iterator[Part]:
    for name, parameter in module.named_parameters():
        if name not in ignored:
            yield Part(name, dense_of(to_local(parameter.detach()), name))
    for name, buffer in module.named_buffers():
        if name not in ignored:
            yield Part(name, dense_of(to_local(buffer.detach()), name), is_buffer=True)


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
    """Returns one part for all numbers in a nested value, or None if it has none."""
    leaves, structure = pytree.tree_flatten(holder[key])
    places = [k for k, leaf in enumerate(leaves) if isinstance(leaf, (int, float))]
    if not places:
        return None

    def put(tensor: torch.Tensor) -> None:
        for k, pair in zip(places, tensor.view(-1, 2).tolist(), strict=True):
            leaves[k] = _joined(leaves[k], *pair)
        holder[key] = pytree.tree_unflatten(leaves, structure)

    halves = [half for k in places for half in _split(leaves[k])]
    return Part(name, torch.tensor(halves, dtype=torch.float64, device="cpu"), put)


def _of_state(name: str, state: torch.Tensor) -> Part:
    """SGD's momentum for a sparse gradient is sparse too."""
    if not state.is_sparse:
        return Part(name, dense_of(to_local(state.detach()), name))

    def put(values: torch.Tensor) -> None:
        with torch.no_grad():
            state.copy_(values.view(state.shape).to_sparse(state.sparse_dim()))

    return Part(name, state.detach().coalesce().to_dense(), put)


def _of_mapping(
    holder: MutableMapping[Any, Any], whose: str, but: Set[str] = frozenset()
) -> Iterator[Part]:
    """Yields the tensors and numbers in `holder`, at any depth, sorted by key."""
    for key in sorted(holder.keys() - but, key=str):
        for path, leaf in pytree.tree_leaves_with_path(holder[key]):
            if isinstance(leaf, torch.Tensor):
                yield _of_state(f"{key}{pytree.keystr(path)} of {whose}", leaf)
        if numbers := _numbers(f"{key} of {whose}", holder, key):
            yield numbers


def _of_optimizer(optimizer: torch.optim.Optimizer, names: dict[int, str]) -> Iterator[Part]:
    for number, group in enumerate(optimizer.param_groups):
        yield from _of_mapping(group, f"parameter group {number}", {"params"})
        for at, parameter in enumerate(group["params"]):
            whose = names.get(id(parameter), f"parameter {at} of group {number}")
            # Use get(), because indexing this defaultdict would create an entry.
            yield from _of_mapping(optimizer.state.get(parameter, {}), whose)


def is_optimizer(value: object) -> bool:
    """Returns whether `value` is an optimizer of torch, or wraps one."""
    return hasattr(value, "param_groups") and hasattr(value, "state")


def parts_of(
    module: torch.nn.Module, optimizer: object = None, ignored: Collection[str] = ()
) -> list[Part]:
    """Returns the parameters, buffers and optimizer state, in the same order on all ranks.

    Raises InvalidArgument if a tensor is not dense or `optimizer` is not an optimizer.
    """
    parts = list(_of_module(module, ignored))
    if optimizer is None:
        return parts
    if not is_optimizer(optimizer):
        raise InvalidArgument(f"optimizer must be one of torch's, got {type_name(optimizer)}")
    names = {id(parameter): name for name, parameter in module.named_parameters()}
    return [*parts, *_of_optimizer(optimizer, names)]  # type: ignore[arg-type]
