# SPDX-License-Identifier: MIT
"""Gives every process the state that most of the voting ones hold, whatever it had before."""

from __future__ import annotations

import enum
import functools
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias

import torch
from torch.amp.grad_scaler import GradScaler

from byzccl import _C
from byzccl._base.arguments import type_name
from byzccl._collectives.reduction_sequence import ReductionSequence
from byzccl._elastic.outline import Outline
from byzccl._monitor.replicas import drift
from byzccl._monitor.replicas.replica_parts import Part, is_optimizer, parts_of
from byzccl._torch.optim import check_scaler, forget_step
from byzccl.errors import DriftError, InvalidArgument, MismatchError


class Stateful(Protocol):
    """An object with state, such as a GradScaler, an optimizer or a moving average of a model."""

    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any, /) -> Any: ...


State: TypeAlias = Stateful | Sequence[Stateful] | Mapping[str, Stateful]


def _is_code(value: object) -> bool:
    kinds = (type, enum.Enum, functools.partial, torch.device)
    return inspect.isroutine(value) or isinstance(value, kinds)


class _Holder(NamedTuple):
    """Nested state whose structure may differ between a survivor and a restarted process."""

    name: str
    get: Callable[[], Any]
    put: Callable[[Any], object]
    stays: Callable[[object], bool] = _is_code

    def outline(self) -> Outline:
        return Outline(self.get(), self.name, self.stays)


def _parameters(optimizer: Any) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _sorted(entries: Mapping[Any, Any], *but: str) -> dict[Any, Any]:
    """Loading a checkpoint may change the order of an optimizer's keys, which means nothing."""
    return {key: entries[key] for key in sorted(entries, key=str) if key not in but}


def _of_optimizer(optimizer: Any, name: str) -> Iterator[_Holder]:
    """Bypasses load_state_dict(), which would round the state to the dtypes of the parameters."""

    def get_state() -> list[Any]:
        # Use get(), because indexing this defaultdict would create an entry.
        return [_sorted(optimizer.state.get(each, {})) for each in _parameters(optimizer)]

    def put_state(states: list[Any]) -> None:
        for parameter, state in zip(_parameters(optimizer), states, strict=True):
            optimizer.state.pop(parameter, None)
            if state:
                optimizer.state[parameter] = state

    def get_shared() -> dict[str, Any]:
        return _sorted({key: v for key, v in optimizer.state.items() if isinstance(key, str)})

    def put_groups(groups: list[Any]) -> None:
        for group, values in zip(optimizer.param_groups, groups, strict=True):
            for key in group.keys() - values.keys() - {"params"}:
                del group[key]
            group.update(values)

    # What a subclass adds comes first, because only load_state_dict() can restore it.
    if getattr(type(optimizer), "state_dict", None) not in (None, torch.optim.Optimizer.state_dict):
        yield _Holder(
            f"{name}.state_dict()",
            lambda: _sorted(optimizer.state_dict(), "state", "param_groups"),
            lambda added: optimizer.load_state_dict(optimizer.state_dict() | added),
        )
    yield _Holder(f"{name}.state", get_state, put_state, lambda _: False)
    yield _Holder(f"{name}.state", get_shared, lambda shared: optimizer.state.update(shared))
    yield _Holder(
        f"{name}.param_groups",
        lambda: [_sorted(group, "params") for group in optimizer.param_groups],
        put_groups,
        lambda _: True,  # Any object may be an option.
    )


def _of_extra_state(module: torch.nn.Module, name: str) -> Iterator[_Holder]:
    for path, part in module.named_modules(prefix=name):
        if type(part).get_extra_state is not torch.nn.Module.get_extra_state:
            yield _Holder(f"{path}.get_extra_state()", part.get_extra_state, part.set_extra_state)


def _named(state: Any) -> dict[str, Any]:
    if hasattr(state, "state_dict") or not isinstance(state, (Mapping, list, tuple)):
        return {} if state is None else {"state": state}
    items = state.items() if isinstance(state, Mapping) else enumerate(state)
    return {f"state[{key!r}]": value for key, value in items}


class Replica:
    """Everything that the processes of a job must hold in common."""

    def __init__(self, module: torch.nn.Module, optimizer: object, state: State | None) -> None:
        """Raises InvalidArgument for an object that has no state, or state that cannot be sent."""
        if not isinstance(module, torch.nn.Module):
            raise InvalidArgument(f"module must be a torch.nn.Module, got {type_name(module)}")
        if optimizer is not None and not is_optimizer(optimizer):
            raise InvalidArgument(f"optimizer must be one of torch's, got {type_name(optimizer)}")
        self._modules = {"": module}
        self._optimizers: dict[str, Any] = {}
        self._scalers: list[GradScaler] = []
        self._holders = list(_of_extra_state(module, "module"))
        given = ({} if optimizer is None else {"optimizer": optimizer}) | _named(state)
        for name, value in given.items():
            if isinstance(value, torch.nn.Module):
                self._modules[f"{name}."] = value
                self._holders += _of_extra_state(value, name)
            elif is_optimizer(value):
                self._optimizers[name] = value
                self._holders += _of_optimizer(value, name)
            elif hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
                self._holders.append(_Holder(name, value.state_dict, value.load_state_dict))
                if isinstance(value, GradScaler):
                    check_scaler(value)
                    self._scalers.append(value)
            else:
                raise InvalidArgument(
                    f"{name} must have state_dict() and load_state_dict(), got {type_name(value)}"
                )
        self.check_transferable()

    def check_transferable(self) -> None:
        """Raises InvalidArgument if the present state cannot be sent. It does not communicate."""
        for holder in self._holders:
            holder.outline()

    def discard_step(self) -> None:
        """Removes what an interrupted step has left behind."""
        for optimizer in self._optimizers.values():
            optimizer.zero_grad()
        for scaler in self._scalers:
            forget_step(scaler)

    @torch.no_grad()
    def catch_up(self, exchanges: ReductionSequence, step: int) -> int:
        """Takes the state that most of the voting ranks hold, and returns their step.

        Raises DriftError on all ranks if no majority of the voting ones agrees.
        """
        changed: dict[int, Any] = {}
        step = _C.catch_up(exchanges, step, [], lambda _: self._parts(exchanges, changed))
        self._load(changed)
        return step

    @torch.no_grad()
    def heal(self, exchanges: ReductionSequence) -> bool:
        """Repairs all but the buffers, which may be each rank's own. Returns whether any differed.

        Raises DriftError on all ranks if no majority agrees.
        """
        changed: dict[int, Any] = {}
        parts = [part for part in self._parts(exchanges, changed) if not part.is_buffer]
        drifts = _C.check_replicas(exchanges, parts, True, drift._PIECE)
        self._load(changed)
        return bool(drifts)

    def _load(self, changed: Mapping[int, Any]) -> None:
        for k in sorted(changed):
            self._holders[k].put(changed[k])

    def _parts(self, exchanges: ReductionSequence, changed: dict[int, Any]) -> list[Part]:
        """Agrees on the outlines, and returns all tensors to compare.

        A holder whose tensors or outline get repaired appears in `changed`, with its new value.
        """
        parts = [
            part._replace(name=prefix + part.name)
            for prefix, module in self._modules.items()
            for part in parts_of(module)
        ]
        known = {id(each) for module in self._modules.values() for each in module.parameters()}
        for name, optimizer in self._optimizers.items():
            # DDP does not keep these equal, so like buffers they may lack a majority.
            parts += [
                Part(f"parameter {k} of {name}", each.detach(), is_buffer=True)
                for k, each in enumerate(_parameters(optimizer))
                if id(each) not in known
            ]
        device = parts[0].tensor.device if parts else torch.device("cpu")
        outlines = [holder.outline() for holder in self._holders]
        for k, (own, text) in enumerate(zip(outlines, _agree(exchanges, outlines), strict=True)):
            value, tensors = own.build(text, device)

            def mark(_: object, k: int = k, value: Any = value) -> None:
                changed[k] = value

            # With this part, another outline is repaired and reported like any other difference.
            parts.append(Part(own.name, torch.tensor([own.text != text], device="cpu"), mark))
            parts += [Part(name, tensor, mark) for name, tensor in tensors.items()]
        return parts


def _agree(exchanges: ReductionSequence, outlines: Sequence[Outline]) -> list[bytes]:
    """Returns the text of each outline that most of the voting ranks hold."""

    def vote(words: torch.Tensor, name: str) -> torch.Tensor:
        rows, held = _C.majority(exchanges, words.view(1, -1))
        if not held.item():
            raise DriftError(
                f"replicas differ in {name}, and no majority agrees. State must be equal on all "
                "ranks; if it should be, load a checkpoint on all of them"
            )
        return rows[0].clone()

    count = int(vote(torch.tensor([len(outlines)], device="cpu"), "what was passed as state"))
    if count != len(outlines):
        raise MismatchError("the other processes were given another optimizer or state")
    texts = []
    for own in outlines:
        size = int(vote(torch.tensor([len(own.text)], device="cpu"), own.name))
        text = bytearray(own.text[:size].ljust(size + -size % 8))
        words = torch.frombuffer(text, dtype=torch.int64)
        words.copy_(vote(words, own.name))
        texts.append(bytes(text[:size]))
    return texts
