# SPDX-License-Identifier: MIT
"""Saves what a pass can change in a model, and puts it back afterwards.

Forward passes update running statistics, momentum encoders, queues, caches and counters, in place
or by assignment.
"""

from __future__ import annotations

import dataclasses
import operator
import zlib
from collections import OrderedDict, deque
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch

from byzccl._base.input_limits import MIB
from byzccl._monitor.probe import random_state
from byzccl._monitor.probe.peers import Impossible
from byzccl._monitor.replicas.checksums import digests, values_of
from byzccl._torch.autograd import keeping_versions, removing_new_hooks
from byzccl._torch.modules import BUFFERS, HOOKS, MEMBERS
from byzccl._torch.tensors import local_part, without_torch_function

MAX_BYTES = 1024 * MIB
"""The host memory for copies of tensors. Of the others only a checksum is kept."""
_DEPTH, _MAX_ITEMS = 4, 10_000
_OWN_DEVICES = ("device_ids", "output_device")
"""With these attributes of DDP, no majority of the ranks would have the same checksum."""


class _Tensor(NamedTuple):
    name: str
    tensor: torch.Tensor
    values: torch.Tensor
    digest: int
    copy: torch.Tensor | None


class SavedState:
    """The state of the modules of one pass. Leaving `stack` restores it.

    That raises Impossible if the pass has changed a tensor of which there is no copy.
    """

    def __init__(self, stack: ExitStack, seed: int, compared: Collection[torch.Tensor]) -> None:
        """Generators get `seed`. `compared` are the tensors that `checksum` leaves out."""
        self._stack, self._seed = stack, seed
        self._compared = set(map(id, compared))
        self._seen: dict[int, object] = {}
        self._found: list[tuple[str, torch.Tensor]] = []
        self._free = MAX_BYTES
        self._containers: list[tuple[Any, Any]] = []
        self._attributes: list[object] = []
        self.trainable: list[torch.Tensor] = []
        """The dense leaves that require a gradient."""

    @property
    def checksum(self) -> int:
        """Covers the attributes of the modules, as they were before the pass."""
        return zlib.crc32(ascii(self._attributes).encode())

    def __contains__(self, module: torch.nn.Module) -> bool:
        return id(module) in self._seen

    def add(self, name: str, value: object) -> None:
        """Saves a module with its submodules, a tensor or a generator, or a dict of those."""
        self._visit(name, value, "", _DEPTH)
        found, self._found = self._found, []
        self._stack.callback(_refill, self._containers)
        self._containers = []
        dense = [(name, t, values) for name, t in found if (values := values_of(t)) is not None]
        self.trainable += [tensor for _, tensor, _ in dense if tensor.requires_grad]
        # A pass is least likely to change a trainable parameter.
        dense.sort(key=lambda entry: (entry[1].requires_grad, entry[2].nbytes))
        saved = []
        for entry, digest in zip(dense, digests([entry[2] for entry in dense]), strict=True):
            values, copy = entry[2], None
            if values.nbytes <= self._free:
                self._free -= values.nbytes
                copy = values.to("cpu", copy=True)
            if id(entry[1]) not in self._compared:
                self._attributes.append(digest)
            saved.append(_Tensor(*entry, digest, copy))
        self._stack.callback(_restore_tensors, saved)
        self._stack.enter_context(keeping_versions(each.tensor for each in saved))

    def _visit(self, name: str, value: Any, package: str, depth: int) -> None:
        if value is None or isinstance(value, (bool, int, float, str)):
            self._attributes.append(value)
            return
        if id(value) in self._seen or depth == 0:
            return
        self._seen[id(value)] = value
        if isinstance(value, torch.nn.Module):
            self._visit_module(name, value)
        elif isinstance(value, torch.Tensor):
            if value.is_leaf:  # Others are results of an earlier pass.
                self._found.append((name, value))
            if value.is_leaf and value.requires_grad:  # The model may call zero_grad() or freeze.
                self._stack.callback(_restore_gradient, value, value.grad)
                self._stack.enter_context(removing_new_hooks(value))
                self._containers.append((vars(value), dict(vars(value))))
                value.grad = None
        elif isinstance(value, (dict, list, tuple, set, deque)):
            is_dict = isinstance(value, dict)
            if not isinstance(value, tuple):
                self._containers.append((value, dict(value) if is_dict else list(value)))
            if len(value) <= _MAX_ITEMS and not isinstance(value, set):
                for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                    self._visit(f"{name}.{key}", item, package, depth - 1)
        elif random_state.is_generator(value):
            self._stack.callback(random_state.set_state, value, random_state.state_of(value))
            random_state.seed(value, self._seed)
        elif type(value).__name__ == "ndarray":
            if value.flags.writeable and value.nbytes <= self._free:
                self._free -= value.nbytes
                self._stack.callback(operator.setitem, value, ..., value.copy())
        elif hasattr(value, "__dict__") and _is_part_of_model(value, package):
            self._visit(name, vars(value), package, depth)

    def _visit_module(self, name: str, module: torch.nn.Module) -> None:
        packages = (kind.__module__.partition(".")[0] for kind in type(module).__mro__)
        package = next(package for package in packages if package != "torch")
        attributes = vars(module)
        self._containers.append((attributes, dict(attributes)))
        for key, value in attributes.items():
            if key in MEMBERS:
                if not isinstance(value, dict):  # TorchScript keeps them in C++.
                    for item in value.items() if key == BUFFERS else ():
                        self._stack.callback(value.__setitem__, *item)
                    value = dict(value.items())
                self._visit(name, value, package, _DEPTH)
            elif key in HOOKS:  # A model may add hooks on first use, and note that in a flag.
                self._containers += [(value, dict(value))] if isinstance(value, dict) else []
            elif key not in _OWN_DEVICES:
                self._visit(f"{name}.{key}", value, package, _DEPTH)


def _is_part_of_model(value: object, package: str) -> bool:
    """Objects of other libraries, such as a trainer, lead to state that other threads change."""
    if isinstance(value, type):
        return False
    is_record = dataclasses.is_dataclass(value) or isinstance(value, SimpleNamespace)
    return is_record or package == type(value).__module__.partition(".")[0] != "builtins"


def _refill(containers: Sequence[tuple[Any, Any]]) -> None:
    for container, saved in containers:
        is_same = len(container) == len(saved) and all(map(operator.is_, container, saved))
        if not isinstance(saved, dict):
            if not is_same:
                container.clear()
                (container.update if isinstance(container, set) else container.extend)(saved)
        elif not (is_same and all(map(operator.is_, container.values(), saved.values()))):
            for key in container.keys() - saved.keys():  # Other threads must never see it empty.
                del container[key]
            for key, value in saved.items():
                container[key] = value
                if isinstance(container, OrderedDict):  # Hooks run in their order.
                    container.move_to_end(key)


def _restore_gradient(tensor: torch.Tensor, gradient: torch.Tensor | None) -> None:
    tensor.requires_grad_().grad = gradient


def _restore_tensors(saved: Sequence[_Tensor]) -> None:
    lost = []
    for each, digest in zip(saved, digests([each.values for each in saved]), strict=True):
        with without_torch_function():
            if not (local := local_part(each.tensor)).is_set_to(each.values):
                local.data = each.values
        if digest != each.digest and each.copy is None:
            lost.append(each.name.lstrip("."))
        elif digest != each.digest and each.copy is not None:
            each.values.copy_(each.copy)
    if lost:
        raise Impossible(
            f"the forward pass changes {lost[0]}, and a probe can undo that for only "
            f"{MAX_BYTES // MIB:,} MiB of tensors. This probe has changed it once"
        )
