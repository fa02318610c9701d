# SPDX-License-Identifier: MIT
"""byzccl.fsdp.robustify: replaces the reductions of a model, and checks its steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from typing_extensions import Unpack

from byzccl import _C
from byzccl._compatibility import WrongType
from byzccl._elastic.replica_guard import ReplicaGuard
from byzccl._health.model import WeakModel
from byzccl._inputs.arguments import type_name
from byzccl._messages import say
from byzccl._probe import prober
from byzccl._probe.survey import Layout
from byzccl._torch import fsdp
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.fsdp_groups import ParameterGroup, groups_of, outermost, ranks_of
from byzccl._torch.isolation import is_isolated
from byzccl._training import capture, checkpoints, coverage, setting
from byzccl.communicator import Communicator
from byzccl.errors import Error, InvalidArgument
from byzccl.fsdp._hsdp import Replicas, Unreduced, in_shard_order
from byzccl.fsdp._reduce_scatter import GroupReduceScatter, SplitReduceScatter
from byzccl.fsdp._robust import Robust, over_groups, over_rows
from byzccl.fsdp._tensor_parallel import TensorParallel
from byzccl.options import DEFAULT_RULE, FsdpKeywords, shows
from byzccl.rule import RuleLike


class _Steps:
    """Runs the checks between a model's steps. The model keeps this object and `robust` alive.

    The reductions drive it, so it does not depend on which forward method the program calls.
    """

    def __init__(
        self, model: torch.nn.Module, groups: list[ParameterGroup], robust: Robust,
        replicas: Replicas | None, split: TensorParallel | None,
    ) -> None:  # fmt: skip
        self._robust = robust
        self._replicas = replicas
        self._split = split
        self._selections = robust._selections
        self._coverage = coverage.Coverage([model])
        self._warned = False
        for group in groups:
            for module, name in group.places():
                coverage.guard_by_name(module, name)
            group.before_reduction(partial(self._before_reduction, group, self._reduction(group)))
        self._selections.before_step = self._before_step
        self._selections.before_capture = self._before_capture
        if any(group.device.type == "cuda" for group in groups):
            checkpoints.guard(model, robust)
        for module in {model, *outermost(model)}:
            # Prepend the hook, so that an error from it cannot interrupt FSDP's own hook.
            hook: Callable[..., None] = torch.compiler.disable(self._before_forward)
            module.register_forward_pre_hook(hook, prepend=True, with_kwargs=True)

    def _reduction(self, group: ParameterGroup) -> object:
        return group.reduce_scatter if self._replicas is None else group.all_reduce_hook

    def _before_reduction(self, group: ParameterGroup, ours: object) -> None:
        self._selections.enter()
        self._selections.finish_deferred()
        if self._split is not None:
            try:
                self._split.prepare(group)
            except InvalidArgument as error:
                self._selections.fail_later(error)
        if self._reduction(group) is not ours:
            what = "reduce-scatter" if self._replicas is None else "all-reduce hook"
            self._selections.fail_later(
                Error(
                    f'the {what} of "{group.name}" was replaced after robustify, so no rule '
                    "reduces its gradients: byzccl needs it for itself"
                )
            )
        elif self._replicas is None and group.all_reduce_hook is not None and not self._warned:
            self._warned = True
            say("unguarded-hook", module=group.name)

    def _before_forward(
        self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> None:
        """Lets the watch raise its error before any work of the step is done."""
        # Activation checkpointing calls forward during backward.
        if not is_in_backward() and not is_isolated():
            self._selections.abandon_step()
            self._robust._begin_step()
            device = self._robust.communicators[0].device
            if torch.is_grad_enabled() and capture.is_capturing(device):
                self._before_capture()
            if self._robust._prober is not None:
                self._robust._prober.before_forward(self._robust.watch, module, args, kwargs)

    def _before_capture(self) -> None:
        self._selections.follow_replays(self._robust.communicators, self._robust._watch)

    def _before_step(self) -> None:
        if self._replicas is not None:
            self._replicas.forget()
        self._coverage.check()
        if self._robust._prober is not None:
            self._robust._prober.expect_forward()
        self._robust._begin_step()


class _ShardCommunicator(Communicator):
    """FSDP waits for each reduce-scatter, so NCCL needs no memory for overlapping all-reduces."""

    _expects_reduce_scatter = True


def _over_shards(groups: list[ParameterGroup], arguments: Mapping[str, Any]) -> Robust:
    """Sets up FSDP: each rank's gradient is a vote, and each rank gets its shard of the result."""
    places = [(g.shard_group, g.device) for g in groups if g.shard_group is not None]
    if len(sizes := {ranks.size() for ranks, _ in places}) != 1:
        raise InvalidArgument(
            f"every parameter must be sharded over as many ranks, got {sorted(sizes)}"
        )
    distinct = list(dict.fromkeys(places))
    robust = over_groups(distinct, arguments, _ShardCommunicator)
    for group, index in zip(groups, map(distinct.index, places), strict=True):
        communicator = robust.communicators[index]
        reduction = GroupReduceScatter(group, communicator, robust._selections, index)
        group.module.set_custom_reduce_scatter(reduction)
    return robust


def _over_split_shards(
    groups: list[ParameterGroup], arguments: Mapping[str, Any], split: TensorParallel
) -> Robust:
    """Sets up FSDP with tensor parallelism: each tensor-parallel group's gradient is a vote."""
    robust = over_rows(split.layout.ranks, groups[0], arguments)
    for group in groups:
        reduction = SplitReduceScatter(group, robust.communicators[0], robust._selections, split)
        group.module.set_custom_reduce_scatter(reduction)
    return robust


def _over_replicas(
    groups: list[ParameterGroup],
    arguments: Mapping[str, Any],
    mesh: DeviceMesh | None,
    split: TensorParallel | None,
) -> tuple[Robust, Replicas]:
    """Sets up HSDP: each replica's gradient is a vote, and each rank gets a shard of the result."""
    meshes = [ranks_of(group.mesh if mesh is None else mesh) for group in groups]
    if not all(torch.equal(each, meshes[0]) for each in meshes):
        raise InvalidArgument("all parameters must have the same mesh of replicas and shards")
    rows = in_shard_order(meshes[0], groups[0]) if split is None else split.layout.ranks
    robust = over_rows(rows, groups[0], arguments)
    reduction = Replicas(robust.communicators[0], robust._selections, split)
    for group in groups:
        if group.replicate_group is not None:
            group.mesh.replicate_process_group = Unreduced(group.replicate_group)
        group.module.set_all_reduce_hook(partial(reduction.reduce, group))
    return robust, reduction


def _check_probes(groups: Sequence[ParameterGroup]) -> None:
    """Raises InvalidArgument if the ranks that hold the model differ between parameters."""
    shards = (group.shard_group for group in groups if group.shard_group is not None)
    if len({tuple(dist.get_process_group_ranks(group)) for group in shards}) > 1:
        raise InvalidArgument(f"probe_every {prober.NEEDS}")


def _prober_of(
    model: WeakModel,
    robust: Robust,
    split: TensorParallel | None,
    has_replicas: bool,
    settings: prober.Settings,
) -> prober.Prober:
    """Describes the ranks of a model under FSDP2 or HSDP to the probe."""
    communicator = robust.communicators[0]
    computing = 1 if split is None else split.layout.peers.size()
    holding = communicator._options.parts if has_replicas else communicator.size
    layout, steps = Layout(computing, holding), robust._selections.watched
    return prober.Prober(communicator, layout, model, steps, robust._job, settings)


@shows(FsdpKeywords, unsupported=True)
def robustify(
    model: torch.nn.Module,
    rule: RuleLike = DEFAULT_RULE,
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

    byzccl.options describes the keywords, and byzccl.ddp.robustify `verify_every`,
    `save_operands`, `may_differ`, `probe_every`, `log`, `exclude_file` and `on_fault`.

    Raises InvalidArgument if

    - fully_shard was applied to nothing in the model
    - other code has already changed how its gradients are reduced
    - its parameters have different meshes (under FSDP: meshes of different sizes)
    - tensor parallelism is combined with `mesh`, or uses several meshes or dimensions, as expert
      parallelism does
    - the rule is unknown, needs more voters, cannot run with the algorithm, or needs its previous
      output (centered_clipping)
    - an option of DDP is given: robust_buffers, compress, survive, momentum or ranks_per_voter
    - `verify_every`, `probe_every` or `log` is given, and parameters are sharded over different
      groups

    Args:
        mesh: the two-dimensional mesh (replicate, shard), for HSDP in which fully_shard was given
            only the shard dimension.
    """
    arguments = setting.arguments_of(rule, FsdpKeywords, keywords)
    probes = prober.settings_of(arguments)
    if mesh is not None and not isinstance(mesh, DeviceMesh):
        raise WrongType(f"mesh must be a DeviceMesh or None, got {type_name(mesh)}")
    groups = groups_of(model)
    if not groups:
        raise InvalidArgument("nothing in the model has parameters under fully_shard")
    for group in groups:
        if not group.reduces_by_torch:
            raise InvalidArgument(
                f'the gradients of "{group.name}" are reduced by something else already: a custom '
                "reduce-scatter or an all-reduce hook"
            )
    replicated = {group.replicate_group is not None for group in groups}
    if len(replicated) != 1:
        raise InvalidArgument("some parameters have replicas and some have none")
    if probes.every:
        _check_probes(groups)
    split = None
    if any(group.is_split_further for group in groups):
        _C.check_training(is_tensor_parallel=True, has_mesh=mesh is not None)
        split = TensorParallel(groups)
    reduction = None
    if mesh is not None or replicated == {True}:
        robust, reduction = _over_replicas(groups, arguments, mesh, split)
    elif split is not None:
        robust = _over_split_shards(groups, arguments, split)
    else:
        robust = _over_shards(groups, arguments)
    shards = [group.shard_group.size() for group in groups if group.shard_group is not None]
    if robust._watch is not None:
        described = WeakModel(model, fsdp.shards, has_shards=max(shards, default=1) > 1)
        robust._job.describe(described)
        robust._prober = _prober_of(described, robust, split, reduction is not None, probes)
        if reduction is not None:
            robust._job.monitor.add(ReplicaGuard(described, robust.communicators[0]))
    _Steps(model, groups, robust, reduction, split)
    is_first = robust.communicators[0].rank == 0
    if robust.against == "attackers" and max(shards, default=1) > 1 and is_first:
        say("shards-trusted")
    return robust
