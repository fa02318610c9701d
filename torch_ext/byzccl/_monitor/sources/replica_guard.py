# SPDX-License-Identifier: MIT
"""Compares the replicas of a robustified model, and lets check_replicas() heal a minority."""

from __future__ import annotations

import weakref
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from byzccl import _C
from byzccl._base.interrupts import tolerating_errors
from byzccl._collectives.communicator import Communicator
from byzccl._monitor import coverage
from byzccl._monitor.findings import Finding
from byzccl._monitor.job import Job
from byzccl._monitor.model import Model
from byzccl._monitor.monitor import Monitor
from byzccl._monitor.optimizers import Listener, ParameterIds, listen, parameters_of
from byzccl._monitor.replicas.checksums import values_of
from byzccl._monitor.replicas.replica_repair import Buffers, Repair
from byzccl._monitor.sources.replica_comparison import Held, ReplicaComparison, renormed_ids
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.modules import saved_tensors
from byzccl._torch.optim import is_zero_redundancy, steps_of
from byzccl._torch.tensors import is_capturing


def _without_shards(optimizers: Sequence[Optimizer]) -> list[Optimizer]:
    """Leaves out the inner optimizers of ZeRO, which step other parameters on each rank."""
    sharded = [getattr(each, "optim", None) for each in filter(is_zero_redundancy, optimizers)]
    return [each for each in optimizers if each not in sharded]


def _readable(tensors: Iterable[tuple[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    return {name: values for name, each in tensors if (values := values_of(each)) is not None}


class ModelReplicas(ReplicaComparison, Listener):
    """Leaves out what a program may change on each rank: buffers, and frozen parameters."""

    def __init__(self, model: Callable[[], Model], part: int = 0) -> None:
        """Ranks with the same `part` hold the same shards."""
        super().__init__([*model().parameters.items()])
        self._model, self._part = model, part
        # A discriminator is frozen in the pass of its generator, which may be a step's first.
        self._reduced = {name for name, each in model().parameters.items() if each.requires_grad}
        self._unfrozen: set[str] = set()
        """DDP does not reduce what was frozen at first, so that is compared but never healed."""
        self._has_origins = False
        self._has_loaded = weakref.WeakKeyDictionary[Optimizer, bool]()
        """For each optimizer that has stepped, whether it has loaded a state since then."""
        self._own_ids = ParameterIds(lambda: set(map(id, model().parameters.values())))
        listen(self)

    def after_load(self) -> None:
        super().after_load()
        self._has_origins = False

    def before_step(self, monitor: Monitor) -> Sequence[Finding]:
        """The first probe comes too late to tell damage from ranks that have begun differently."""
        self._own_ids.forget()
        if self._has_origins or monitor.settings.verify_every:
            return ()
        if torch.is_grad_enabled() and not (is_in_backward() or is_capturing()):
            self._has_origins = True
            with tolerating_errors():
                self._core.forget_origins()
                self._note_origins({**self._model().parameters, **self._stand_ins()})
        return ()

    def _note_origins(self, named: Mapping[str, torch.Tensor]) -> None:
        self._core.note_origins({key: values_of(each) for key, each in named.items()})

    def _stand_ins(self) -> dict[str, torch.Tensor]:
        """Returns the tensors that optimizers may be stepping in place of the model's."""
        return {}

    def before_call(self, optimizer: Optimizer) -> None:
        """DDP broadcasts the parameters, so only an optimizer may show that one rank resumed."""
        if (has_loaded := self._has_loaded.get(optimizer)) is False or is_capturing():
            return
        flags = self._has_loaded
        flags[optimizer] = False
        with tolerating_errors():
            are_own = self._own_ids.match(optimizer)
            if has_loaded is None:
                hook = optimizer.register_load_state_dict_post_hook(
                    lambda loading: flags.update({loading: True})
                )
                weakref.finalize(optimizer, weakref.finalize(self, hook.remove).detach)
                if not all(are_own):
                    self._note_origins(self._stand_ins())
                    self._note_alike(optimizer)
            if (optimizer.state or has_loaded) and (any(are_own) or self._has_stand_in(optimizer)):
                self._core.note_loaded_state(steps_of(optimizer))

    def _note_alike(self, optimizer: Optimizer) -> None:
        """Runs before the first update of an optimizer that has other tensors than the model's."""

    def _has_stand_in(self, optimizer: Optimizer) -> bool:
        ids = set(map(id, self._stand_ins().values()))
        return not ids.isdisjoint(map(id, parameters_of(optimizer)))

    def applies(self, monitor: Monitor) -> bool:
        return len(monitor.ranks.machines) > 1

    def _state(
        self, parameter: torch.Tensor, optimizers: list[Optimizer]
    ) -> dict[str, torch.Tensor]:
        return {}

    def _held(self, monitor: Monitor) -> dict[str, Held]:
        root, parameters, ddp = self._model()
        exempt = self._declared("may_differ", monitor.settings.may_differ, parameters)
        exempt |= renormed_ids(root)
        stepped = {id(each) for _, _, each in monitor.optimizers.parameters()}
        trained, optimizers, held = coverage.trained_ids(), monitor.optimizers.all(), {}
        may_train_copies = ddp is None or trained.isdisjoint(map(id, parameters.values()))
        for name, each in parameters.items():
            # Master weights are plain tensors, and may be made later.
            is_reduced = name in self._reduced or not isinstance(each, torch.nn.Parameter)
            has_state = any(each in optimizer.state for optimizer in optimizers)
            if id(each) in stepped and (each.requires_grad or has_state):
                self._unfrozen.add(name)
            is_compared = (is_reduced or name in self._unfrozen) and id(each) not in exempt
            label = f"part {self._part}" if is_compared else ""
            is_trained = is_reduced and (may_train_copies or has_state or id(each) in trained)
            held[name] = Held(name, each, label, is_trained, self._state(each, optimizers))
        return held


class ReplicaGuard(ModelReplicas):
    """Heals a parameter with its master weights, their shared state and the ruined buffers."""

    def __init__(
        self, model: Callable[[], Model], communicator: Communicator, has_masters: bool = False
    ) -> None:
        """`has_masters` if the parameters of `model` include the master weights."""
        super().__init__(model, communicator.rank % communicator._options.parts)
        self._communicator, self._has_masters = communicator, has_masters
        self._repair: Repair | None = None
        self._alike = WeakIdKeyDictionary()
        """Its keys are the stand-ins that began with the values of this model's parameters."""
        self._skipped, self._last_skipped = 0, -1
        """A checksum of the steps in which this rank had run out of data, and the last of them."""
        self._has_seen_join = self._has_joined = False
        self._checked = self._agreements = self._resumptions = 0

    def _state(
        self, parameter: torch.Tensor, optimizers: list[Optimizer]
    ) -> dict[str, torch.Tensor]:
        found = dict[str, torch.Tensor | None]()
        for optimizer in _without_shards(optimizers):
            # Use get(), because indexing this defaultdict would create an entry.
            if isinstance(state := optimizer.state.get(parameter), Mapping):
                found |= {str(k): values_of(x) for k, x in state.items() if torch.is_tensor(x)}
        return {key: each for key, each in found.items() if each is not None}

    def _stepped(self) -> dict[int, torch.Tensor]:
        """Returns the tensors of all optimizers of the process, by their ids."""
        optimizers = _without_shards(list(self._has_loaded))
        return {id(each): each for optimizer in optimizers for each in parameters_of(optimizer)}

    def _stand_ins(self) -> dict[str, torch.Tensor]:
        """The keys do not depend on tensors of other shapes, which only some ranks may have."""
        (root, parameters, _), stepped = self._model(), self._stepped()
        reduced = (id(each) for name, each in parameters.items() if name in self._reduced)
        if self._has_masters or stepped.keys() >= set(reduced):
            return {}
        inside = coverage.trained_ids().union(map(id, [*parameters.values(), *root.parameters()]))
        found, seen = {}, Counter[torch.Size]()
        for each in (each for key, each in stepped.items() if key not in inside):
            if (values := values_of(each)) is not None:
                seen[values.shape] += 1
                found[f"master weights {seen[values.shape]} {list(values.shape)}"] = each
        return found

    def _note_alike(self, optimizer: Optimizer) -> None:
        own, parameters = set(map(id, parameters_of(optimizer))), self._model().parameters
        if stepped := [each for each in self._stand_ins().values() if id(each) in own]:
            reduced = _readable((k, x) for k, x in parameters.items() if k in self._reduced)
            values = [x for x in map(values_of, stepped) if x is not None]  # Each one has values.
            for index in _C.find_alike(values, [*reduced.values()]):
                self._alike[stepped[index]] = None

    def _held(self, monitor: Monitor) -> dict[str, Held]:
        """A rank that has run out of data keeps older values until the end of the Join."""
        if self._has_joined:
            return {}
        held = super()._held(monitor)
        if not (stand_ins := self._stand_ins()):
            return held
        stepped, optimizers = self._stepped(), list(self._has_loaded)
        idle = _readable(
            (name, x.parameter)
            for name, x in held.items()
            if x.label and name in self._reduced and id(x.parameter) not in stepped
        )
        keys, values = list(stand_ins), _readable(stand_ins.items())
        are_alike = [each in self._alike for each in stand_ins.values()]
        masters = _C.find_master_weights([*values.values()], [*idle.values()], are_alike)
        for index in masters:
            each, name = stand_ins[key := keys[index]], f"{index} of the master weights"
            state = self._state(each, optimizers)
            held[key] = Held(name, each, f"part {self._part}", True, state, is_master=True)
        return held | {name: held[name]._replace(is_trained=True) for name in idle if masters}

    def _buffers(self) -> Buffers:
        root, _, ddp = self._model()
        own = () if ddp is None else ddp.parameters_to_ignore
        saved = ((k, x) for k, x in saved_tensors(root) if not isinstance(x, torch.nn.Parameter))
        return list(_readable((name, x) for name, x in saved if name not in own).items())

    def _progress(self) -> tuple[int, int | None]:
        return self._skipped, self._agreements if self._has_seen_join else None

    @contextmanager
    def before_reduction_in_join(self, job: Job, has_joined: bool) -> Iterator[None]:
        """Only here can the ranks that have run out of data take part in a check and a repair."""
        self._has_seen_join, self._has_joined = True, has_joined
        try:
            yield
        finally:
            self._has_joined = False
        job.monitor.repair(step := job.next_step())
        if has_joined:
            self._skipped, self._last_skipped = zlib.crc32(b"%d," % step, self._skipped), step

    def can_repair(self) -> bool:
        return True

    def _own_repair(self, plans: list[_C.RepairPlan]) -> _C.RepairPlan | None:
        """Returns the plan for this rank's replicas, with the communicator's numbers for them."""
        parts = self._communicator._options.parts
        return next((each for each in plans if each.donors[0] % parts == self._part), None)

    def _learn(self, monitor: Monitor, step: int, outcome: Mapping[str, Any]) -> None:
        if self._resumptions != monitor.record.resumptions:
            self._resumptions, self._agreements = monitor.record.resumptions, 0
        is_odd = any(groups[0] == [self._communicator.rank] for _, groups, _ in outcome["findings"])
        self._agreements += not is_odd and not outcome["own_state"]
        self._checked, plan = step, self._own_repair(self._core.take_repairs())
        self._repair = None if plan is None else Repair(self._communicator, plan, self._core)

    def repair(self, monitor: Monitor, step: int, has_met: bool) -> None:
        if (
            self._repair is None
            or self._repair.is_over
            or self._resumptions != monitor.record.resumptions
        ):
            return
        is_behind = self._checked <= self._last_skipped < step
        own = None if is_behind else self._described(monitor)
        self._repair.attempt(step, has_met, own, self._buffers())
