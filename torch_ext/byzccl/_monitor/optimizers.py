# SPDX-License-Identifier: MIT
"""The observer of optimizers: one pair of hooks in torch, which serves all listeners."""

from __future__ import annotations

import os
import weakref
from collections import Counter
from collections.abc import Callable
from typing import TypeAlias

import torch
from torch.optim import Optimizer

from byzccl._messages import say
from byzccl._torch.compiler import constant_in_compiler, may_break_graph, outside_compiler
from byzccl._torch.modules import outermost_holders
from byzccl._torch.optim import StepHooks
from byzccl._torch.tensors import local_part


class Listener:
    """Sees each call of step() in its process, on any thread. A nested call counts too."""

    def before_call(self, optimizer: Optimizer) -> None:
        pass

    def after_call(self, optimizer: Optimizer) -> None:
        pass


_Listeners: TypeAlias = dict[weakref.ref[Listener], int]
"""Each has the id of its process, because a forked child inherits them."""
_told_before: _Listeners = {}
_told_after: _Listeners = {}


class _GraphBreaks:
    """Counts the listeners for which a compiled step() gets graph breaks."""

    def __init__(self) -> None:
        self._listeners = 0
        self.are_needed = False
        """Dynamo compiles again when a value that it has read changes, so it reads only this."""

    def add(self, listeners: int) -> None:
        self._listeners += listeners
        self.are_needed = self._listeners > 0


_breaks = _GraphBreaks()


def listen(listener: Listener, owner: object = None, *, breaks_graphs: bool = False) -> None:
    """Adds a listener, held weakly. The hooks stay while `owner`, or else the listener, lives.

    Listeners see a step() under torch.compile only while one of them `breaks_graphs`.
    """
    reference = weakref.ref(listener, _forget)
    if type(listener).before_call is not Listener.before_call:
        _told_before[reference] = os.getpid()
    if type(listener).after_call is not Listener.after_call:
        _told_after[reference] = os.getpid()
    _hooks.keep_for(listener if owner is None else owner)
    if breaks_graphs:
        _breaks.add(1)
        weakref.finalize(listener, _breaks.add, -1)


def _forget(reference: weakref.ref[Listener]) -> None:
    _told_before.pop(reference, None)
    _told_after.pop(reference, None)


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [each for group in optimizer.param_groups for each in group["params"]]


def found_inf_of(optimizer: Optimizer) -> torch.Tensor | None:
    """During step(), returns the flag with which a GradScaler lets a fused optimizer skip."""
    found_inf = getattr(optimizer, "found_inf", None)
    return local_part(found_inf) if isinstance(found_inf, torch.Tensor) else None


@outside_compiler
def _tell(optimizer: Optimizer, has_ended: bool) -> None:
    own = os.getpid()
    for reference, process in (_told_after if has_ended else _told_before).copy().items():
        if process != own or (listener := reference()) is None:
            continue
        if has_ended:
            listener.after_call(optimizer)
        else:
            listener.before_call(optimizer)


@constant_in_compiler
def _warn_of_whole_graph() -> None:
    say("optimizer-unseen")


def _before(optimizer: Optimizer, *_: object) -> None:
    if not torch.compiler.is_compiling() or (_breaks.are_needed and may_break_graph()):
        _tell(optimizer, False)
    elif _breaks.are_needed:
        _warn_of_whole_graph()


def _after(optimizer: Optimizer, *_: object) -> None:
    if not torch.compiler.is_compiling() or (_breaks.are_needed and may_break_graph()):
        _tell(optimizer, True)


_hooks = StepHooks(_before, _after)


class ParameterIds:
    """Finds a model's parameters in optimizers, of which there may be one for each parameter."""

    def __init__(self, find: Callable[[], set[int]]) -> None:
        """`find` walks the model. It runs only for a parameter that is not known to be in it."""
        self.find = find
        self._known: set[int] = set()

    def forget(self) -> None:
        """Call it in each step, because another tensor may get the id of a replaced parameter."""
        self._known = set()

    def match(self, optimizer: Optimizer) -> list[bool]:
        """Returns whether the model has each parameter of the optimizer."""
        ids = [*map(id, parameters_of(optimizer))]
        if not self._known.issuperset(ids):
            self._known = self.find()
        return [each in self._known for each in ids]


class Optimizers:
    """The optimizers of a job in which each step is one update, as under byzccl.verify()."""

    def __init__(self) -> None:
        self._stepped = weakref.WeakKeyDictionary[Optimizer, bool]()
        """For each, whether it is known to hold parameters of the model."""
        self._searched: set[int] = set()
        self._modules: list[weakref.ref[torch.nn.Module]] = []

    def note(self, optimizer: Optimizer) -> None:
        self._stepped[optimizer] = True

    def all(self) -> list[Optimizer]:
        """Returns those that have updated the model, in the order of their first steps."""
        return list(self._stepped)

    def __contains__(self, optimizer: Optimizer) -> bool:
        """Returns whether all() has it. A job may call step() of one for each parameter."""
        return optimizer in self._stepped

    def parameters(self) -> list[tuple[str, Optimizer, torch.Tensor]]:
        """Returns those of all() with their names, which are distinct."""
        found, seen = [], Counter[str]()
        for optimizer in self.all():
            seen[kind := type(optimizer).__name__] += 1
            kind += f"{seen[kind]}" * (seen[kind] > 1)
            # ZeRO shows the optimizer one group at a time, but the others keep their state.
            shown = set(map(id, parameters_of(optimizer)))
            rest = [x for x in optimizer.state if torch.is_tensor(x) and id(x) not in shown]
            for g, group in enumerate([*optimizer.param_groups, {"params": rest}]):
                names = dict(enumerate(group.get("param_names", ())))
                for k, each in enumerate(group["params"]):
                    seen[name := names.get(k, f"{kind}.{g}.{k}")] += 1
                    found.append((name + f".{seen[name]}" * (seen[name] > 1), optimizer, each))
        return found

    def modules(self) -> list[torch.nn.Module]:
        """Returns the outermost modules with these parameters. Only a change causes a search."""
        ids = {id(x) for _, _, x in self.parameters() if isinstance(x, torch.nn.Parameter)}
        known = ids | {id(torch.distributed.group.WORLD)}  # A new group comes with a new DDP.
        if ids and (not known <= self._searched or any(each() is None for each in self._modules)):
            self._searched, self._modules = known, [*map(weakref.ref, outermost_holders(ids))]
        return [module for each in self._modules if (module := each()) is not None]

    def are_frozen(self) -> bool:
        """Returns whether there are parameters, of which none is trained."""
        own = [each for optimizer in self.all() for each in parameters_of(optimizer)]
        return bool(own) and all(
            isinstance(x, torch.nn.Parameter) and not x.requires_grad and x.grad is None
            for x in own
        )

    def updates_before(self, step: int) -> int | None:
        """Returns the job's optimizer steps when `step` begins, or None if they are unknown."""
        return step

    def reductions_per_update(self) -> int:
        """Returns 0 if that is unknown."""
        return 0


class ModelOptimizers(Optimizers, Listener):
    """The optimizers of a robustified model, whose steps are reductions.

    An update is the first call of step() after a reduction, however many more calls it takes. Any
    optimizer counts until one holds a parameter of the model, because ZeRO steps only copies.
    """

    def __init__(self, reductions: Callable[[], int]) -> None:
        super().__init__()
        self.reductions = reductions
        self._ids = ParameterIds(set)
        self._has_own = False
        self._updates = self._updated_at = self._resumed_at = 0
        self._gaps = Counter[int]()
        """How many updates have taken each number of reductions."""
        self._earlier: int | None = 0

    def follow(self, owner: object, ids: Callable[[], set[int]]) -> None:
        """Counts while `owner` lives. `ids` gives those of the model's parameters."""
        self._ids = ParameterIds(ids)
        listen(self, owner)

    def note(self, optimizer: Optimizer) -> None:
        if optimizer not in self._stepped:
            is_own = self.holds_parameters(optimizer)
            self._stepped[optimizer] = is_own
            if is_own and not self._has_own:
                self._has_own, self._updates, self._updated_at = True, 0, self._resumed_at
                self._gaps.clear()

    def holds_parameters(self, optimizer: Optimizer) -> bool:
        return any(self._ids.match(optimizer))

    def updates_model(self, optimizer: Optimizer) -> bool:
        """Returns whether it holds the model's parameters, or master weights in their place.

        Every optimizer counts if the model is unknown, as under torchft without `model`.
        """
        self.note(optimizer)
        if self._has_own:
            return self._stepped[optimizer]
        has_copies = not all(isinstance(x, torch.nn.Parameter) for x in parameters_of(optimizer))
        return self.reductions() > 0 and (has_copies or self._ids.find is set)

    def after_call(self, optimizer: Optimizer) -> None:
        self.note(optimizer)
        if self.reductions() != self._updated_at and self._stepped[optimizer] == self._has_own:
            self._ids.forget()
            self._gaps[self.reductions() - self._updated_at] += 1
            self._updates, self._updated_at = self._updates + 1, self.reductions()

    def all(self) -> list[Optimizer]:
        return [each for each, is_own in self._stepped.items() if is_own == self._has_own]

    def __contains__(self, optimizer: Optimizer) -> bool:
        return self._stepped.get(optimizer) == self._has_own

    def resume(self, updates: int | None) -> None:
        """Continues from that many optimizer steps, or from an unknown number."""
        self._earlier, self._updates = updates, 0
        self._updated_at = self._resumed_at = self.reductions()

    def count(self) -> int | None:
        """Returns None if no update was seen, as the program may have no optimizer of torch."""
        if self._earlier is None or (not self._updates and self.reductions() != self._resumed_at):
            return None
        return self._earlier + self._updates

    def updates_before(self, step: int) -> int | None:
        return self.count()

    def reductions_per_update(self) -> int:
        """Returns the most frequent number, which skipped updates do not distort."""
        return self._gaps.copy().most_common(1)[0][0] if self._updates else 0
