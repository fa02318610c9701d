# SPDX-License-Identifier: MIT
"""Finds the replicas of a job of which only the optimizers are known.

DDP, a DTensor's placements and `must_match` state which ranks hold replicas. Any other parameter is
keyed by its checksum in the first check after it has changed, so only those ranks share its key on
which it has changed and stayed equal. Damage before that key exists looks like a divergence by
design, and is only listed.

Such a key does not depend on other parameters, so ranks may have tables of different sizes. It
waits while the gradient is zero, because weight decay changes idle experts alike. A small parameter
also gets the gradient's checksum, because Adam's first step depends only on signs.

Each report has the number of its update. A host that runs ahead of its GPU can make those differ in
the first check, which then compares nothing, forgets its new keys, and makes no step clean.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from byzccl._monitor.findings import Finding, NotCovered, Notice
from byzccl._monitor.monitor import DETAILS, Monitor
from byzccl._monitor.optimizers import parameters_of
from byzccl._monitor.replicas.checksums import checksums_of, values_of
from byzccl._monitor.sources.replica_comparison import (
    Held,
    ReplicaComparison,
    pack,
    renormed_ids,
    short_hash,
    unpack,
)
from byzccl._torch import ddp as torch_ddp
from byzccl._torch.tensors import is_dtensor

_FEW = 64
"""Fewer elements may change alike by chance: Adam's first step depends only on signs."""


@dataclass
class _History:
    """What is known of one parameter."""

    parameter: torch.Tensor
    """It keeps its id from being reused."""
    origin: int | None = None
    """The checksum when it was first seen."""
    key: str = ""
    """It is empty until the parameter has changed."""
    is_alone: bool = False


def _has_zero_gradient(parameter: torch.Tensor) -> bool:
    """Weight decay alone changes experts alike, as long as they get no tokens."""
    gradient = values_of(parameter.grad)
    return gradient is not None and not gradient.any()


def _shard_of(parameter: Any) -> tuple[int | slice, ...] | None:
    """Returns the index of a DTensor's replicas in its mesh, or None outside of the mesh."""
    if not is_dtensor(parameter):
        return ()
    if (place := parameter.device_mesh.get_coordinate()) is None:
        return None
    pairs = zip(place, parameter.placements, strict=True)
    return tuple(slice(None) if how.is_replicate() else k for k, how in pairs)


def _ranks_of(group: dist.ProcessGroup) -> list[int]:
    with suppress(KeyError, ValueError, RuntimeError):  # The group may have been destroyed.
        return dist.get_process_group_ranks(group)
    return []


class _Statements:
    """The keys of the parameters whose replicas are stated, by id."""

    def __init__(self, size: int) -> None:
        self.keys = defaultdict[int, list[str]](list)
        self.complete: set[int] = set()
        """Those for which a statement covers all ranks of the job."""
        self.labels: dict[str, str] = {}
        """By key, where a mesh of the whole job has several sets of replicas. With a label for each
        set, the hashes of a healthy job show that nothing differs."""
        self._size, self._seen = size, Counter[str]()

    def add(self, parameters: Sequence[torch.Tensor], holders: object, covered: int) -> None:
        """Replicas make the calls with the same `holders` and shapes in the same order."""
        kind = short_hash([holders, [(each.shape, _shard_of(each)) for each in parameters]])
        self._seen[kind] += 1
        for k, each in enumerate(parameters):
            self.keys[id(each)] += [f"{kind}.{self._seen[kind]}.{k}"] * (holders is not None)
            if covered == self._size:
                self.complete.add(id(each))

    def add_ddp(self, modules: Sequence[torch.nn.Module], order: Sequence[torch.Tensor]) -> None:
        found = (x for root in modules for x in root.modules())
        ddps = [x for x in found if isinstance(x, DistributedDataParallel)]
        owners = {
            id(x): k for k in ddps if _ranks_of(k.process_group) for x in torch_ddp.parameters(k)
        }
        for ddp in dict.fromkeys(owners[id(each)] for each in order if id(each) in owners):
            ranks = _ranks_of(ddp.process_group)
            self.add(torch_ddp.parameters(ddp), ("DDP", ranks), len(ranks))

    def add_dtensor(self, parameter: Any) -> None:
        mesh = parameter.device_mesh.mesh
        ranks = mesh[_shard_of(parameter)].flatten().tolist()
        self.add([parameter], ranks if len(ranks) > 1 else None, mesh.numel())
        if 1 < len(ranks) < mesh.numel() == self._size:
            self.labels[self.keys[id(parameter)][-1]] = f"{len(ranks)} ranks from {ranks[:2]}"


class ObservedReplicas(ReplicaComparison):
    def __init__(self) -> None:
        super().__init__(keys_vary=True)
        self._size, self._update, self._skipped = 1, 0, 0
        self._histories = WeakKeyDictionary[Optimizer, dict[int, _History]]()
        self._unconfirmed: dict[int, list[_History]] = {}
        """For each check whose outcome is due, the parameters that have got their keys in it."""
        self._changed: list[_History] = []
        """Those of the last report."""
        self._origins: list[tuple[str, str, str]] = []
        """For each parameter that had no key before that report: its name, origin and value."""
        self._parted: list[str] = []
        """The names of those that had one origin on several ranks, and then different values."""

    def connect(self, size: int) -> None:
        """Joins a process group, whose ranks may not know the keys of an earlier one."""
        if self._size > 1:
            self._histories.clear()
        self._size = size

    def applies(self, monitor: Monitor) -> bool:
        return self._size > 1

    def note_update(self, update: int) -> None:
        """A host that runs ahead of its GPU may end a step one update later than the others."""
        self._update = update

    def note_skipped(self, first: int, end: int) -> None:
        """Records steps that this rank has left out under Join. Its optimizer's state may lag."""
        self._skipped = hash((self._skipped, first, end))

    def before_update(self, optimizer: Optimizer) -> None:
        if dist.is_initialized() and dist.get_world_size() > 1:
            histories = (self._history(optimizer, x) for x in parameters_of(optimizer))
            new = [x for x in histories if x.origin is None and not is_lazy(x.parameter)]
            for each, checksum in zip(new, checksums_of([x.parameter for x in new]), strict=True):
                each.origin = checksum

    @contextmanager
    def out_of_turn(self, is_final: bool) -> Iterator[None]:
        due, self._unconfirmed = self._unconfirmed, {}
        try:
            with super().out_of_turn(is_final):
                yield
        finally:
            self._forget_unconfirmed()  # Any that are left have got no outcome.
            self._unconfirmed = due

    def restart(self) -> None:
        """Loading a checkpoint is no change that shows replicas."""
        self._forget_unconfirmed()
        for history in self._all_histories():
            history.origin = history.origin if history.key else None

    def _history(self, optimizer: Optimizer, parameter: torch.Tensor) -> _History:
        histories = self._histories.setdefault(optimizer, {})
        return histories.setdefault(id(parameter), _History(parameter))

    def _all_histories(self) -> list[_History]:
        return [each for several in self._histories.values() for each in several.values()]

    def _forget_unconfirmed(self) -> None:
        while self._unconfirmed:
            for history in self._unconfirmed.popitem()[1]:
                history.key = ""

    def _statements(self, monitor: Monitor, named: Mapping[str, torch.Tensor]) -> _Statements:
        # The oldest come last, because some ranks may not have collected a discarded model yet.
        stated, parameters = _Statements(self._size), list(named.values())[::-1]
        parameters = list({id(each): each for each in parameters}.values())
        stated.add_ddp(monitor.modules(), parameters)
        for each in filter(is_dtensor, parameters):
            stated.add_dtensor(each)
        for group, declarations in monitor.settings.must_match:
            ids = self._declared("must_match", declarations, named)
            holders = "declared", None if group is None else _ranks_of(group)
            for each in (each for each in parameters if id(each) in ids):
                stated.add([each], holders, self._size)
        return stated

    def _held(self, monitor: Monitor) -> dict[str, Held]:
        listed = monitor.optimizers.parameters()
        listed = [x for x in listed if not is_lazy(x[2]) and _shard_of(x[2]) is not None]
        named = {name: each for name, _, each in listed}
        stated = self._statements(monitor, named)
        exempt = self._declared("may_differ", monitor.settings.may_differ, named)
        exempt.update(*map(renormed_ids, monitor.modules()))
        has_gradients = {optimizer for _, optimizer, each in listed if each.grad is not None}
        kept = defaultdict[Optimizer, dict[int, _History]](dict)
        own: dict[int, tuple[Held, _History]] = {}  # A wrapper replaces its inner optimizer.
        for name, optimizer, each in listed:
            kept[optimizer][id(each)] = history = self._history(optimizer, each)
            has_trained = each.grad is not None or each in optimizer.state
            is_compared = (each.requires_grad or has_trained) and id(each) not in exempt
            is_compared = is_compared and values_of(each) is not None
            is_trained = has_trained or optimizer not in has_gradients
            own[id(each)] = (
                Held(name, each, "job" * is_compared, is_trained, {}, each.grad),
                history,
            )
        self._histories.update(kept)
        unstated = (x for k, x in own.items() if x[0].label and k not in stated.complete)
        self._learn_keys({one.name: history for one, history in unstated if not history.key})
        held: dict[str, Held] = {}
        for k, (one, history) in own.items():
            keys = stated.keys[k] + [history.key] * bool(history.key and not history.is_alone)
            label = (
                stated.labels.get(keys[0], one.label) if one.label and len(keys) == 1 else one.label
            )
            held |= {
                key: one._replace(label=label, is_learnt=key == history.key) for key in keys
            } or {one.name: one._replace(label="")}
        return held

    def _learn_keys(self, histories: Mapping[str, _History]) -> None:
        self._changed, self._origins, seen = [], [], Counter[str]()
        parameters = [each.parameter for each in histories.values()]
        gradients = checksums_of([x.grad if x.numel() < _FEW else None for x in parameters])
        rows = zip(histories.items(), checksums_of(parameters), gradients, strict=True)
        for (name, history), checksum, gradient in rows:
            form = history.parameter.shape, _shard_of(history.parameter)
            if history.origin is None:
                history.origin = checksum
            elif checksum != history.origin and not _has_zero_gradient(history.parameter):
                seen[key := short_hash([form, checksum, gradient])] += 1
                history.key = f"={key}.{seen[key]}"
                self._changed.append(history)
            origin = short_hash([form, history.origin])
            self._origins.append((name, origin, history.key or str(checksum)))

    def _progress(self) -> tuple[int, int | None]:
        return self._skipped, None

    def report(self, monitor: Monitor, step: int) -> dict[str, Any]:
        try:
            report = super().report(monitor, step)
        finally:
            self._unconfirmed[step], self._changed = self._changed, []
        return report | {"update": self._update, "origins": pack(self._origins, report[DETAILS])}

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> dict[str, Any]:
        if len({report["update"] for report in reports.values()}) > 1:
            return {}
        keys, distinct = defaultdict[tuple[str, str], set[str]](set), dict[str, Any]()
        for report in reports.values():
            distinct.setdefault(report["origins"], report)
        for report in distinct.values() if len(distinct) > 1 else ():
            for name, origin, key in unpack(report, "origins") or ():
                keys[name, origin].add(key)
        parted = dict.fromkeys(name for (name, _), several in keys.items() if len(several) > 1)
        return {"outcome": super().merge(monitor, reports), "parted": list(parted)}

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        if step not in self._unconfirmed:  # Its keys have been forgotten since.
            yield NotCovered(blocks=True)
            return
        if not merged:
            self._forget_unconfirmed()
            yield NotCovered(notice=Notice("updates-differ", step), blocks=True)
            return
        self._unconfirmed = {k: each for k, each in self._unconfirmed.items() if k > step}
        if merged["parted"]:
            self._parted = parted = list(dict.fromkeys(self._parted + merged["parted"]))
            names = ", ".join(parted[:4]) + f" and {len(parted) - 4} more" * (len(parted) > 4)
            what = f"parameters that began equal and diverged at their first change ({names})"
            yield NotCovered(
                what, Notice("replicas-unknown", step, {"names": names}, key=names), key="parted"
            )
        alone = self._core.drop_learnt(step, set((merged["outcome"] or {}).get("alone", ())))
        for history in self._all_histories():
            history.is_alone |= history.key in alone
        yield from super().judge(monitor, step, merged["outcome"])
