# SPDX-License-Identifier: MIT
"""byzccl.fsdp.robustify: replaces the reductions of a model, and checks its steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh
from typing_extensions import Unpack

from byzccl._base.arguments import type_name
from byzccl._collectives import capture
from byzccl._messages import say
from byzccl._monitor import coverage
from byzccl._monitor.model import WeakModel
from byzccl._monitor.sources.replica_guard import ReplicaGuard
from byzccl._rules.rule import RuleLike
from byzccl._torch import fsdp
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.fsdp_groups import ParameterGroup, groups_of, outermost
from byzccl._torch.isolation import is_isolated
from byzccl._training import checkpoints, running_statistics, setting, unknown_rule
from byzccl._training.probes import NEEDS, Probes, Schedule, schedule_of
from byzccl._training.refusals import unsupported
from byzccl.errors import Error, InvalidArgument
from byzccl.fsdp._expert_checks import GroupReplicas
from byzccl.fsdp._experts import announce, check_vote
from byzccl.fsdp._meshes import Mesh, meshes_of
from byzccl.fsdp._reduce_scatter import GroupReduceScatter
from byzccl.fsdp._robust import Robust
from byzccl.options import FsdpKeywords, shows


class _Steps:
    """Runs the checks between a model's steps. The model keeps this object and `robust` alive.

    The reductions drive it, so it does not depend on which forward method the program calls.
    """

    def __init__(self, model: torch.nn.Module, meshes: list[Mesh], robust: Robust) -> None:
        self._robust = robust
        self._replicas = [mesh.replicas for mesh in meshes if mesh.replicas is not None]
        self._isolations = [mesh.isolation for mesh in meshes]
        self._narrowings = [mesh.narrowing for mesh in meshes if mesh.narrowing is not None]
        for each in self._isolations if robust._watch is not None else ():
            robust._updates.follow(each.core)
        self._selections = robust._selections
        self._passes = self._selections.passes
        self._coverage = coverage.Coverage([model])
        self._warned = False
        self._is_alone = meshes[0].ranks.numel() == 1 and meshes[0].replicas is None
        """On one rank, FSDP copies the gradients, and calls no reduce-scatter."""
        groups = {group: mesh for mesh in meshes for group in mesh.groups}
        for group, mesh in groups.items():
            ours = self._reduction(mesh, group)
            group.before_reduction(partial(self._before_reduction, mesh, group, ours))
        self._passes.before_step = self._before_step
        self._selections.before_capture = self._before_capture
        if any(group.device.type == "cuda" for group in groups):
            checkpoints.guard(model, robust)
        for module in {model, *outermost(model)}:
            # Prepend the hook, so that an error from it cannot interrupt FSDP's own hook.
            hook: Callable[..., None] = torch.compiler.disable(self._before_forward)
            module.register_forward_pre_hook(hook, prepend=True, with_kwargs=True)

    def _reduction(self, mesh: Mesh, group: ParameterGroup) -> object:
        return group.reduce_scatter if mesh.replicas is None else group.all_reduce_hook

    def _before_reduction(self, mesh: Mesh, group: ParameterGroup, ours: object) -> None:
        self._passes.enter()
        self._passes.finish_deferred()
        mesh.isolation.before_reduction(group)
        if mesh.narrowing is not None and isinstance(ours, GroupReduceScatter):
            ours.expect_gradients(mesh.narrowing.dtype_of(group))
        if mesh.split is not None:
            try:
                mesh.split.prepare(group)
            except InvalidArgument as error:
                self._passes.fail_later(error)
        if self._reduction(mesh, group) is not ours:
            what = "reduce-scatter" if mesh.replicas is None else "all-reduce hook"
            self._passes.fail_later(
                Error(
                    f'the {what} of "{group.name}" was replaced after robustify, so no rule '
                    "reduces its gradients: byzccl needs it for itself"
                )
            )
        elif mesh.replicas is None and group.all_reduce_hook is not None and not self._warned:
            self._warned = True
            say("unguarded-hook", module=group.name)

    def _before_forward(
        self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> None:
        """Lets the watch raise its error before any work of the step is done."""
        # Activation checkpointing calls forward during backward.
        if not is_in_backward() and not is_isolated():
            self._passes.abandon_step()
            self._robust._begin_step()
            device = self._robust.communicators[0].device
            if torch.is_grad_enabled() and capture.is_capturing(device):
                self._before_capture()
            if self._robust._probes is not None:
                self._robust._probes.before_forward(self._robust.watch, module, args, kwargs)

    def _before_capture(self) -> None:
        self._selections.follow_replays(self._robust.communicators, self._robust._watch)

    def _before_step(self) -> None:
        for each in self._replicas:
            each.forget()
        self._coverage.check()
        if self._robust._probes is not None:
            self._robust._probes.expect_forward()
        self._robust._begin_step()
        if self._is_alone:
            self._selections.count_alone()
        for isolation in self._isolations:
            isolation.begin_step()
        for narrowing in self._narrowings:
            narrowing.begin_step()


def _join(experts: Sequence[Mesh], dense: Mesh, robust: Robust) -> None:
    """Experts with one voter keep FSDP's own reduction."""
    robust._has_experts, ranks = True, dense.ranks.numel()
    parts = [(dense.elements(ranks), len(dense.ranks), robust.rule)]
    for each in experts:
        rule = each.join(robust).rule if len(each.ranks) > 1 else "mean"
        parts.append((each.elements(ranks), len(each.ranks), rule))
    if robust.communicators[0].rank == 0:
        announce(parts)


def _ids_of(mesh: Mesh, model: WeakModel) -> Callable[[], set[int]]:
    """Finds the parameters by name, because the monitor must not keep the model alive."""
    ids = {id(parameter) for group in mesh.groups for parameter in group.parameters}
    names = {name for name, each in model().parameters.items() if id(each) in ids}
    return lambda: {id(each) for name, each in model().parameters.items() if name in names}


def _check_probes(groups: Sequence[ParameterGroup], has_experts: bool) -> None:
    """Raises InvalidArgument if the ranks that hold the model differ between parameters."""
    if has_experts or len({tuple(group.shard_ranks) for group in groups}) > 1:
        raise InvalidArgument(f"probe_every {NEEDS}")


def _probes_of(model: WeakModel, robust: Robust, mesh: Mesh, schedule: Schedule) -> Probes:
    """Describes the ranks of a model under FSDP2 or HSDP to the probe."""
    communicator = robust.communicators[0]
    computing = 1 if mesh.split is None else mesh.split.layout.peers.size()
    holding = communicator._options.parts if mesh.replicas else communicator.size
    steps, job = robust._selections.watched, robust._job
    return Probes(communicator, model, steps, job, schedule, computing=computing, holding=holding)


@shows(FsdpKeywords, unsupported=True)
def robustify(
    model: torch.nn.Module,
    rule: RuleLike | None = None,
    *,
    mesh: DeviceMesh | None = None,
    **keywords: Unpack[FsdpKeywords],
) -> Robust:
    """Replaces the mean of gradients by the robust aggregate of `rule`, in all of `model`.

    `model` is a module to which fully_shard was applied, as a whole or in parts, or a module that
    holds one, such as torch.compile(model). Call this once, on every rank, after the last
    fully_shard and before the first forward pass. If `model` has trainable parameters that no rule
    guards, now or later, the next backward pass logs a warning that names them.

    If the parameters are sharded over all ranks (FSDP), each rank is one vote, and n is the number
    of ranks. If there are several replicas (HSDP), each replica is one vote, and n is their number:
    one bad rank makes its replica bad. The ranks of a tensor-parallel group share their vote, and
    parameters that are not sharded among them count as copies.

    Parameter groups on a smaller mesh, such as experts, are reduced among the ranks of that mesh,
    with an f that fits their number. One message gives the share of the parameters that is guarded
    (docs/guide/training.md).

    byzccl.options describes the keywords, and byzccl.ddp.robustify `verify_every`,
    `save_operands`, `may_differ`, `probe_every`, `log`, `exclude_file` and `on_fault`.

    Raises InvalidArgument if

    - fully_shard was applied to nothing in the model
    - other code has already changed how its gradients are reduced
    - its meshes differ in size, and the largest does not contain the ranks of the others
    - tensor parallelism is combined with `mesh`, or uses several meshes or dimensions
    - the rule is unknown, needs more voters, cannot run with the algorithm, or needs its previous
      output (centered_clipping)
    - an option of DDP is given: robust_buffers, compress, survive, momentum or ranks_per_voter
    - `weights`, `participating` or `probe_every` is given for a model with experts
    - `verify_every`, `probe_every` or `log` is given, and parameters are sharded over different
      groups of the same size

    Args:
        mesh: the two-dimensional mesh (replicate, shard), for HSDP in which fully_shard was given
            only the shard dimension.
    """
    unknown_rule.check_rule(rule, lambda: meshes_of(_groups_of(model, mesh), mesh)[0].members())
    arguments = setting.arguments_of(rule, FsdpKeywords, keywords)
    schedule = schedule_of(arguments)

    groups = _groups_of(model, mesh)
    dense, *experts = meshes_of(groups, mesh)
    has_experts = len(dense.groups) < len(groups)
    if schedule.every:
        _check_probes(groups, has_experts)
    if has_experts:
        check_vote(setting.choose(arguments).step)

    robust = dense.connect(arguments)
    if has_experts:
        _join(experts, dense, robust)

    _attach(model, [dense, *experts], robust, arguments, schedule)
    return robust


def _groups_of(model: torch.nn.Module, mesh: DeviceMesh | None) -> list[ParameterGroup]:
    if mesh is not None and not isinstance(mesh, DeviceMesh):
        raise InvalidArgument(f"mesh must be a DeviceMesh or None, got {type_name(mesh)}")
    groups = groups_of(model)
    if not groups:
        raise InvalidArgument("nothing in the model has parameters under fully_shard")
    for group in groups:
        if not group.reduces_by_torch:
            raise unsupported(
                f'the gradients of "{group.name}" are reduced by something else already: a custom '
                "reduce-scatter or an all-reduce hook"
            )
    return groups


def _attach(
    model: torch.nn.Module,
    meshes: Sequence[Mesh],
    robust: Robust,
    arguments: Mapping[str, Any],
    schedule: Schedule,
) -> None:
    """Adds the hooks to the model, and the monitor's sources that depend on its meshes."""
    dense, *experts = meshes
    groups, has_experts = [group for each in meshes for group in each.groups], robust._has_experts
    for group in groups:
        for module, name in group.places():
            coverage.guard_by_name(module, name)
    reduced = [dense, *(each for each in experts if len(each.ranks) > 1)]
    has_shards = any(len(group.shard_ranks) > 1 for group in groups)
    if robust._watch is not None:
        weak = WeakModel(model, fsdp.shards, has_shards=has_shards or has_experts)
        robust._job.describe(weak)
        if not has_experts:
            robust._probes = _probes_of(weak, robust, dense, schedule)
            if dense.replicas is not None:
                robust._job.monitor.add(ReplicaGuard(weak, robust.communicators[0]))
        for index, each in enumerate(reduced):
            if has_experts and each.replicas is not None:
                guard = GroupReplicas(weak, robust.communicators, index, _ids_of(each, weak))
                robust._job.monitor.add(guard)
    elif robust._guards_updates(arguments):
        robust._guard_without_monitor(WeakModel(model, fsdp.shards))
    _Steps(model, reduced, robust)
    running_statistics.guard(model, robust.enforce, robust._job)
    if robust.against == "attackers" and has_shards and robust.communicators[0].rank == 0:
        say("shards-trusted")
