# SPDX-License-Identifier: MIT
"""The checkpoint state of a Robust. It is untrusted input, so it is validated before use.

Momentum belongs to one rank, and the rest is equal on all ranks. torch.distributed.checkpoint (DCP)
keeps one copy of each key, and loads only the keys that the loading job's state_dict() already has.
So the authoritative momentum is stored under the rank's own key, as one tuple, which DCP does not
split. The entry "momentum" shows the same tensors, and is loaded only from states that have no such
key.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from byzccl import _C
from byzccl._base.arguments import count_of, tensor_of, type_name
from byzccl._messages import say
from byzccl._monitor.saved import Saved
from byzccl._torch import dcp_planner
from byzccl.errors import InvalidArgument

_VERSION = 1
_BY_RANK = "momentum_by_rank"


Outputs = list[tuple[str, torch.Tensor]]


class Budget(NamedTuple):
    """StepBudget.history(). Only a budget that widens has the fields from `peaks` on."""

    typical_reach: Sequence[float]
    exceeded: Sequence[int]
    squared_norm: float
    peaks: Sequence[int] = ()
    leads: Sequence[int] = ()
    steps: int = 0
    pull: float = 0.0
    tails: Sequence[int] = ()
    version: int = 1
    """Earlier releases stored none. StepBudget.load() converts their fields."""

    def saved(self) -> tuple[object, ...]:
        fields = tuple(tuple(each) if isinstance(each, Sequence) else each for each in self)
        return fields if any(fields[3:-1]) else fields[:3]

    def without_ranks(self) -> Budget:
        """Returns the budget without what it knows of single ranks."""
        return self._replace(exceeded=(), peaks=(), leads=(), tails=())


class State(NamedTuple):
    counts: _C.StepCounts
    outputs: Outputs
    """The previous output of the rule, by the name of the parameter."""
    momentum: Outputs
    budgets: Sequence[Budget] = ()
    """One for each communicator."""
    histories: Sequence[tuple[str, Sequence[float]]] = ()
    """HistoryFilter.state() by the name of the selection, which is "" for a whole model."""


def write(rule: str, state: State) -> dict[str, Any]:
    """Returns the state as plain types and tensors, which torch.load(weights_only=True) reads."""
    dcp_planner.allow_missing_state()  # DCP asks for the state before it loads into it.
    counts = state.counts
    return {
        "version": _VERSION,
        "rule": rule,
        "steps": counts.steps,
        "excluded": counts.excluded,
        "broken": counts.broken,
        "altered": counts.altered,
        "unguarded": counts.unguarded,
        "passes": counts.passes,
        "budgets": tuple(budget.saved() for budget in state.budgets),
        "histories": tuple((name, tuple(values)) for name, values in state.histories),
        "parameters": {name: {"previous": output} for name, output in state.outputs},
        "momentum": dict(state.momentum),
    }


def empty(size: int, rank: int, updates: int | None) -> dict[str, Any]:
    """Returns a state of `size` voters that has only the number of updates, if that is known."""
    counts = {"steps": 0, "excluded": [0] * size, "broken": [0] * size, "passes": updates or 0}
    rest = {"version": _VERSION, "parameters": {}, "optimizer_steps": updates}
    return counts | rest | owned_by(rank, [])


def read(state: object, size: int) -> State:
    """Reads a state of `size` voters.

    Raises InvalidArgument if the state is malformed or too large, or has another version or number
    of voters.
    """
    entries = _mapping(state, "state")
    _C.check_state_size(dict(entries))
    version = entries.get("version")
    if version != _VERSION:
        got = version if isinstance(version, int) else type_name(version)
        raise InvalidArgument(f"state of version {got}, expected {_VERSION}")
    counts = _C.StepCounts(
        count_of(_entry(entries, "steps"), "steps"),
        _counts(_entry(entries, "excluded"), "excluded", size),
        _counts(_entry(entries, "broken"), "broken", size),
        # States of earlier releases lack the entries from here on.
        _counts(entries.get("altered", [0] * size), "altered", size),
        count_of(entries.get("unguarded", 0), "unguarded"),
        count_of(entries.get("passes", 0), "passes"),
    )
    outputs = []
    for name, kept in _by_name(_entry(entries, "parameters"), "parameters"):
        previous = _entry(_mapping(kept, "parameters"), "previous")
        outputs.append((name, tensor_of(previous, "previous")))
    return State(
        counts,
        outputs,
        _momentum(entries.get("momentum", {})),
        _budgets(entries.get("budgets", ())),
        _histories(entries.get("histories", ())),
    )


def resized(state: object, size: int) -> Mapping[str, Any]:
    """Returns a state for `size` voters. Raises InvalidArgument if it is malformed.

    A job resumes on fewer ranks once a bad host has been removed. The numbers of the ranks then
    mean other devices, so only what belongs to the whole job is kept.
    """
    entries = _mapping(state, "state")
    excluded, broken = entries.get("excluded"), entries.get("broken")
    if not (isinstance(excluded, Sequence) and isinstance(broken, Sequence)):
        return entries
    if len(excluded) == size or len(excluded) != len(broken):
        return entries
    read(entries, len(excluded))
    say("state-resized", saved=len(excluded), size=size)
    of_job = ("version", "steps", "passes", "optimizer_steps", *Saved(None, {}).write())
    fresh = {"excluded": [0] * size, "broken": [0] * size, "parameters": {}}
    return {name: entries[name] for name in of_job if name in entries} | fresh


def load_budgets(budgets: Sequence[_C.StepBudget], state: State) -> None:
    """Gives each budget its saved history. One that the state lacks begins without a history."""
    for index, budget in enumerate(budgets):
        budget.load(*(state.budgets[index] if index < len(state.budgets) else Budget((), (), 0.0)))


def owned_by(rank: int, momentum: Outputs) -> dict[str, Any]:
    """Returns the state entry that stores `momentum` under this global rank."""
    return {_BY_RANK: {str(rank): tuple(momentum)}}


def momentum_of(rank: int, state: Mapping[str, Any]) -> Outputs:
    """Returns this global rank's momentum from a state. If it has none, warns and returns [].

    Raises InvalidArgument if the entry is malformed.
    """
    if _BY_RANK in state:
        own = _mapping(state[_BY_RANK], _BY_RANK).get(str(rank))
        if own is not None:
            try:
                by_name = dict(own)
            except (TypeError, ValueError) as error:
                raise InvalidArgument(f"{_BY_RANK} must hold pairs of name and tensor") from error
            return _momentum(by_name)
    elif momentum := _momentum(state.get("momentum", {})):
        say("momentum-of-unknown-rank", rank=rank)
        return momentum
    say("momentum-absent", rank=rank)
    return []


def has_momentum(state: Mapping[str, Any]) -> bool:
    """Returns whether the state holds per-rank momentum."""
    return _BY_RANK in state


def own_part(state: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the part that a rank must save itself if a framework saves only rank 0's state."""
    return {"steps": state["steps"], _BY_RANK: state[_BY_RANK]}


def with_own_part(first: object, own: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Joins the state of rank 0 and this rank's own_part(), which may be missing or outdated."""
    first = _mapping(first, "state")
    if not has_momentum(first):  # byzccl 0.2.0 did not record the rank
        momentum = _momentum(first.get("momentum", {}))
        return {**first, **owned_by(0, momentum)} if momentum else first
    if own is None or own.get("steps") != first.get("steps"):
        return first
    return {**first, **own}


def strides_of(parameters: Outputs) -> tuple[tuple[str, tuple[int, ...]], ...]:
    """Returns the entry "strides": the parameters that DDP's buckets hold in another order.

    The state's tensors are views of the buckets, so their elements are in the order of memory.
    """
    permuted = [(name, each) for name, each in parameters if not each.is_contiguous()]
    return tuple((name, torch.empty_like(each, device="meta").stride()) for name, each in permuted)


def reordered(tensors: Outputs, state: Mapping[str, Any], own: Any) -> Outputs:
    """Converts tensors of `state` for a model with the strides_of() `own`, such as channels_last.

    A state without the entry is taken to come from the same memory format.
    """

    def in_order(tensor: torch.Tensor, strides: Sequence[int] | None) -> torch.Tensor:
        return tensor if strides is None else tensor.as_strided(tensor.shape, strides)

    try:
        saved, wanted = dict(state.get("strides", own)), dict(own)
        if saved == wanted:
            return tensors
        converted = [(name, tensor.new_empty(tensor.shape)) for name, tensor in tensors]
        for (name, tensor), (_, new) in zip(tensors, converted, strict=True):
            in_order(new, wanted.get(name)).copy_(in_order(tensor.contiguous(), saved.get(name)))
    except (TypeError, ValueError, RuntimeError) as error:
        raise InvalidArgument("strides must hold the strides of parameters by name") from error
    return converted


def misfit(tensors: Outputs, shapes: Mapping[str, torch.Size]) -> InvalidArgument | None:
    """Returns the error for the first tensor without a parameter of its name and shape, if any."""
    for name, tensor in tensors:
        if shapes.get(name) != tensor.shape:
            shape = list(tensor.shape)
            return InvalidArgument(f"state of a parameter {name} {shape}: the model has none")
    return None


def _budgets(value: Any) -> list[Budget]:
    try:
        budgets = [Budget(list(reach), list(ranks), *rest) for reach, ranks, *rest in value]
        for budget in budgets:
            _C.StepBudget().load(*budget)
    except InvalidArgument:
        raise
    except (TypeError, ValueError) as error:
        raise InvalidArgument("budgets must hold the tuples that state_dict() gives") from error
    return budgets


def _histories(value: Any) -> list[tuple[str, Sequence[float]]]:
    try:
        histories = dict(value)
        for values in histories.values():
            _C.HistoryFilter(0).load(values)
    except InvalidArgument:
        raise
    except (TypeError, ValueError) as error:
        raise InvalidArgument("histories must hold pairs of a name and numbers") from error
    return list(histories.items())


def _momentum(value: object) -> Outputs:
    return [(name, tensor_of(kept, "momentum")) for name, kept in _by_name(value, "momentum")]


def _by_name(value: object, name: str) -> Iterator[tuple[str, object]]:
    for parameter, kept in _mapping(value, name).items():
        if not isinstance(parameter, str):
            raise InvalidArgument(
                f"the state names a parameter by {type_name(parameter)}, not by text"
            )
        yield parameter, kept


def _mapping(value: object, name: str) -> Mapping[Any, Any]:
    if not isinstance(value, Mapping):
        raise InvalidArgument(f"{name} must be a dict from state_dict(), got {type_name(value)}")
    return value


def _entry(entries: Mapping[Any, Any], name: str) -> object:
    if name not in entries:
        raise InvalidArgument(f'the state has no "{name}"')
    return entries[name]


def _counts(value: object, name: str, size: int) -> list[int]:
    if not isinstance(value, Sequence) or isinstance(value, (str, bytes)):
        raise InvalidArgument(f"{name} must be a list of integers, got {type_name(value)}")
    if len(value) != size:
        raise InvalidArgument(f"state of {len(value)} ranks, the group has {size}")
    return [count_of(each, name) for each in value]
