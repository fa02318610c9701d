# SPDX-License-Identifier: MIT
"""Robust gradients for models under FSDP2 (fully_shard), and under HSDP."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp._fully_shard._fsdp_api import ReduceScatter

from byzccl import _C
from byzccl._compatibility import WrongType
from byzccl._inputs.arguments import type_name
from byzccl._inputs.timeouts import Timeout
from byzccl._probe import prober, trial
from byzccl._probe.verdict import Verdict
from byzccl._training import capture, checkpoints, coverage, robust_state, setting
from byzccl._training.backward_pass import is_in_backward
from byzccl._training.voters import MeshCommunicator, Voters, ranks
from byzccl._watch.rank_watch import Watch
from byzccl._watch.suspicion import RankRecord
from byzccl.communicator import Communicator
from byzccl.errors import Error, InvalidArgument
from byzccl.fsdp import _probes
from byzccl.fsdp._groups import ParameterGroup, groups_of, outermost, ranks_of
from byzccl.fsdp._hsdp import Replicas, Unreduced, in_shard_order
from byzccl.fsdp._selections import Selections
from byzccl.fsdp._tensor_parallel import TensorParallel
from byzccl.options import DEFAULT_RULE, CommunicatorOptions, StepOptions, refuse
from byzccl.pending import Pending
from byzccl.report import Report, read
from byzccl.rule import RuleLike

_ReduceOp: TypeAlias = dist.ReduceOp | dist.ReduceOp.RedOpType

_UNSUPPORTED = {
    "robust_buffers": "is for DDP: under fully_shard no rank sends buffers",
    "compress": "is for DDP: give fully_shard a MixedPrecisionPolicy with reduce_dtype",
    "survive": "is for DDP: under fully_shard a lost rank takes its part of the model along",
    "momentum": "is for DDP: under fully_shard no rank has the memory for a whole gradient",
    "ranks_per_voter": "is for DDP: under HSDP, the ranks of each replica vote as one",
}


def _factor(op: _ReduceOp, n: int) -> float:
    """Returns the factor that scales the aggregate to what torch would compute with `op`."""
    if op == ReduceOp.AVG:
        return 1
    if op == ReduceOp.SUM:
        return n
    if op == ReduceOp.PREMUL_SUM:
        state: Any = op.__getstate__()
        return n * float(state[1])
    raise InvalidArgument(f"FSDP reduces gradients by a mean or a sum, got {op}")


class RobustReduceScatter(ReduceScatter):
    """FSDP calls this for one parameter group. The gradient of each rank is one vote."""

    def __init__(
        self, name: str, communicator: Communicator, selections: Selections, index: int = 0
    ) -> None:
        """`index` is that of the communicator among the model's."""
        self._index = index
        self._name = name
        self._communicator = communicator
        self._selections = selections

    def allocate(
        self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device
    ) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: _ReduceOp,
        async_op: bool = False,
    ) -> None:
        """Returns when the result is ready, on a GPU in the order of the current stream."""
        selections = self._selections
        selections.begin(input_tensor)

        def start(rule: str) -> Pending:
            ballot = selections.ballot(self._index)
            return self._communicator._reduce_scatter(output_tensor, input_tensor, rule, ballot)

        def measure(rule: str) -> Pending:
            unused = torch.empty_like(output_tensor)
            return self._communicator.reduce_scatter(unused, input_tensor, rule)

        # FSDP frees the input behind an event on this stream, so that the next layer reuses it.
        # After record_stream() each layer that the host is ahead would take a new one.
        if selections.select(self._name, start, measure, records_stream=False):
            output_tensor.mul_(_factor(op, selections.n))
        else:
            output_tensor.fill_(torch.nan)


class _SplitReduceScatter(RobustReduceScatter):
    """The reduce-scatter under tensor parallelism. Each tensor-parallel group is one vote."""

    def __init__(
        self,
        group: ParameterGroup,
        communicator: Communicator,
        selections: Selections,
        split: TensorParallel,
    ) -> None:
        super().__init__(group.name, communicator, selections)
        self._group = group
        self._split = split

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: _ReduceOp,
        async_op: bool = False,
    ) -> None:
        selections, layout = self._selections, self._split.layouts[self._group]
        selections.begin(input_tensor)
        packed = layout.pack(input_tensor, selections.n)

        # Vectors in parts have only an all-reduce, of whose result this rank keeps its shard.
        def start(rule: str) -> Pending:
            return self._communicator._all_reduce(packed, rule, None, selections.ballot())

        def measure(rule: str) -> Pending:
            return self._communicator.all_reduce(layout.pack(input_tensor, selections.n), rule)

        if selections.select(self._name, start, measure):
            layout.unpack(packed[group.rank()], output_tensor)
            output_tensor.mul_(_factor(op, selections.n))
        else:
            output_tensor.fill_(torch.nan)


class Robust:
    """The robust gradient reduction of one FSDP2 or HSDP model.

    Under FSDP the rule selects in each reduce-scatter: once for every parameter group, over the
    gradients of all ranks. Under HSDP it selects once per backward pass, over the gradients of all
    replicas (docs/guide/fsdp.md has the exceptions). With `mean` a step equals FSDP's own up to
    rounding.

    A failed reduction raises its error from `backward()`, and stores it in `error`. The gradients
    of that step are unspecified, so skip the optimizer's step. The next step begins cleanly, unless
    the error was a TransportError: then rebuild the model.
    """

    def __init__(
        self,
        selections: Selections,
        communicators: Sequence[Communicator],
        voters: Voters | None,
    ) -> None:
        """`voters` is None if the voters differ between selections."""
        self.communicators = tuple(communicators)
        """One communicator for each mesh whose ranks share parameters."""
        self._selections = selections
        self._prober: prober.Prober | None = None
        self._watch = (
            None if voters is None else Watch(self, selections.watched, voters, on_exceed="warn")
        )

    @property
    def rule(self) -> str:
        """The rule's canonical text. A new rule applies from the next step on.

        Set it on all ranks between the same two steps.
        """
        return self._selections.rule

    @rule.setter
    def rule(self, rule: RuleLike) -> None:
        self._selections.use(rule)

    @property
    def enforce(self) -> bool:
        """False if gradients are the plain mean, and the rule only reports."""
        return self._selections.step.enforce

    @property
    def weights(self) -> float | None:
        """The number of samples or tokens that this rank's gradient averages, or None.

        With None all ranks count equally. Set it before each backward pass. The ranks that share a
        vote, under HSDP or tensor parallelism, must set the same `weights` and `participating`.
        """
        return self._selections.step.weights

    @weights.setter
    def weights(self, weights: float | None) -> None:
        self._selections.use_step(replace(self._selections.step, weights=weights))

    @property
    def participating(self) -> bool:
        """Whether the rule sees this rank's gradient, from the next step on."""
        return self._selections.step.participating

    @participating.setter
    def participating(self, participating: bool) -> None:
        self._selections.use_step(replace(self._selections.step, participating=participating))

    @property
    def error(self) -> Exception | None:
        """The exception of the last backward pass; None if it succeeded."""
        return self._selections.error or self._selections.tally.late_error()

    def report(self) -> Report | None:
        """Returns the last selection's report; None before the first. Waits for a CUDA device."""
        last = self._selections.tally.last()
        return None if last is None else read(last)

    def reports(self) -> dict[str, Report]:
        """Returns each parameter group's last report, by the name of its module.

        A selection over the whole model has the name "", like the root module.
        """
        return self._selections.reports()

    def _wait_for_failure(self) -> Exception | None:
        try:
            self.reports()
        except Error as error:
            return error
        return self.error

    @property
    def excluded(self) -> tuple[int, ...]:
        """For each rank or replica, how many selections gave weight to others but not to it.

        The counts stay 0 for coordinate-wise rules. On a CUDA device, reading them waits for all
        selections so far.
        """
        return tuple(self._selections.tally.counts().excluded)

    @property
    def altered(self) -> tuple[int, ...]:
        """For each rank or replica, the selections in which it was flagged as an outlier.

        guarded_mean has then left it out, and clipped_mean has limited it. While all counts are 0,
        these rules have given the plain mean. It waits for a CUDA device like `excluded`.
        """
        return tuple(self._selections.tally.counts().altered)

    @property
    def unguarded(self) -> int:
        """The number of selections in which too few ranks participated to outvote a bad one."""
        return self._selections.tally.counts().unguarded

    @property
    def against(self) -> str | None:
        """The threat that robustify was given, or None."""
        return self._selections.step.against

    @property
    def watch(self) -> Watch:
        """Keeps a record of each rank, or replica; byzccl.watch() gives it other settings.

        Raises InvalidArgument if parameters are sharded over different groups of ranks.
        """
        if self._watch is None:
            raise InvalidArgument(
                "parameters are sharded over different groups of ranks, so nobody keeps a record"
            )
        return self._watch

    @watch.setter
    def watch(self, watch: Watch) -> None:
        self._watch = watch

    def probe(
        self, loss: Callable[[Any], object] | None = None, batch: object = None
    ) -> tuple[Verdict, ...]:
        """Tests all devices now, and returns a Verdict for each rank, like ddp.Robust.probe().

        Raises InvalidArgument as that does, under DeepSpeed, Megatron and torchft, and if
        parameters are sharded over different groups of ranks.
        """
        if self._prober is None:
            raise InvalidArgument(f"a probe {_probes.NEEDS}")
        return self._prober.probe(self.watch, loss, batch)

    def suspects(self) -> tuple[RankRecord, ...]:
        """Returns the ranks or replicas that are currently suspects, like `watch.suspects()`."""
        return self.watch.suspects()

    def _look(self) -> None:
        self._selections.begin_step()
        if self._watch is not None:
            self._watch.look()

    def state_dict(self) -> dict[str, Any]:
        """Returns the counts and the budget, for a checkpoint. They are the same on every rank."""
        counts = self._selections.tally.counts()  # It waits for the selections.
        budgets = [budget.history() for budget in self._selections.budgets]
        return robust_state.write(self.rule, robust_state.State(counts, [], [], budgets))

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a state_dict(). Raises InvalidArgument if its version or size differs."""
        loaded = robust_state.read(state, self._selections.n)
        self._selections.tally.load(loaded.counts)
        robust_state.load_budgets(self._selections.budgets, loaded)
        self._selections.begin_step()
        if self._watch is not None:
            self._watch.begin_anew()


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
            logging.getLogger("byzccl").warning(
                'an all-reduce hook was set on "%s" after robustify, and no rule guards what it '
                "adds to the gradients. To reduce over replicas, give robustify the whole mesh",
                group.name,
            )

    def _before_forward(
        self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> None:
        """Lets the watch raise its error before any work of the step is done."""
        # Activation checkpointing calls forward during backward.
        if not is_in_backward() and not trial.is_running():
            self._selections.abandon_step()
            self._robust._look()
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
        self._robust._look()


def _over_shards(groups: list[ParameterGroup], arguments: Mapping[str, Any]) -> Robust:
    """Sets up FSDP: each rank's gradient is a vote, and each rank gets its shard of the result."""
    sizes = {g.shard_group.size() for g in groups if g.shard_group is not None}
    if len(sizes) != 1:
        raise InvalidArgument(
            f"every parameter must be sharded over as many ranks, got {sorted(sizes)}"
        )
    (n,) = sizes
    rule, options, step = chosen = setting.choose(arguments, n, groups[0].device)
    selections = Selections(rule, n, dist.get_rank(groups[0].shard_group), options, step)
    communicators: dict[tuple[dist.ProcessGroup, torch.device], Communicator] = {}
    for group in groups:
        assert group.shard_group is not None
        key = (group.shard_group, group.device)
        if key not in communicators:
            communicators[key] = Communicator(
                group.shard_group, device=group.device, **vars(options)
            )
        index = list(communicators).index(key)
        reduction = RobustReduceScatter(group.name, communicators[key], selections, index)
        group.module.set_custom_reduce_scatter(reduction)
    several = {tuple(dist.get_process_group_ranks(group)) for group, _ in communicators}
    found = list(communicators.values())
    selections.budgets = [_C.StepBudget() for _ in found]
    voters = ranks(found[0])
    setting.announce(chosen, voters)
    return Robust(selections, found, voters if len(several) == 1 else None)


def _connect(rows: torch.Tensor, like: ParameterGroup, arguments: Mapping[str, Any]) -> Robust:
    """Makes each of the `rows` [voters, parts] of global ranks one voter."""
    n, parts = rows.shape
    rule, options, step = chosen = setting.choose(arguments, n, like.device)
    own = (rows == dist.get_rank()).any(dim=1).nonzero().item()
    options = replace(options, parts=parts)
    selections = Selections(rule, n, int(own), options, step)
    group = like.replicate_group if like.shard_group is None else like.shard_group
    assert group is not None
    communicator = MeshCommunicator(rows, like.device, options._for_group(group))
    voters = ranks(communicator)
    setting.announce(chosen, voters)
    return Robust(selections, [communicator], voters)


def _over_split_shards(
    groups: list[ParameterGroup], arguments: Mapping[str, Any], split: TensorParallel
) -> Robust:
    """Sets up FSDP with tensor parallelism: each tensor-parallel group's gradient is a vote."""
    robust = _connect(split.ranks, groups[0], arguments)
    for group in groups:
        reduction = _SplitReduceScatter(group, robust.communicators[0], robust._selections, split)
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
    rows = in_shard_order(meshes[0], groups[0]) if split is None else split.ranks
    robust = _connect(rows, groups[0], arguments)
    reduction = Replicas(robust.communicators[0], robust._selections, split)
    for group in groups:
        if group.replicate_group is not None:
            group.mesh.replicate_process_group = Unreduced(group.replicate_group)
        group.module.set_all_reduce_hook(partial(reduction.reduce, group))
    return robust, reduction


def robustify(
    model: torch.nn.Module,
    rule: RuleLike = DEFAULT_RULE,
    *,
    against: str | None = StepOptions.against,
    probe_every: int = 0,
    exclude_file: str | os.PathLike[str] | None = None,
    algorithm: str = CommunicatorOptions.algorithm,
    timeout: Timeout = CommunicatorOptions.timeout,
    integrity: str = CommunicatorOptions.integrity,
    audit_rate: float | None = CommunicatorOptions.audit_rate,
    sketch_seed: int | None = CommunicatorOptions.sketch_seed,
    planned: bool = CommunicatorOptions.planned,
    fused: str = CommunicatorOptions.fused,
    weights: float | None = StepOptions.weights,
    participating: bool = StepOptions.participating,
    weight_cap: float = StepOptions.weight_cap,
    enforce: bool = StepOptions.enforce,
    mesh: DeviceMesh | None = None,
    **unsupported: object,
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

    byzccl.options describes the keywords, and byzccl.ddp.robustify `probe_every` and
    `exclude_file`.

    Raises InvalidArgument if

    - fully_shard was applied to nothing in the model
    - other code has already changed how its gradients are reduced
    - its parameters have different meshes (under FSDP: meshes of different sizes)
    - tensor parallelism is combined with `mesh`, or uses several meshes or dimensions, as expert
      parallelism does
    - the rule is unknown, needs more voters, cannot run with the algorithm, or needs its previous
      output (centered_clipping)
    - an option of DDP is given: robust_buffers, compress, survive, momentum or ranks_per_voter
    - `probe_every` is given, and parameters are sharded over different groups of ranks

    Args:
        mesh: the two-dimensional mesh (replicate, shard), for HSDP in which fully_shard was given
            only the shard dimension.
    """
    arguments = dict(locals())
    setting.choose(arguments)  # It checks the keywords before anything else.
    refuse("robustify", unsupported, _UNSUPPORTED)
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
        _probes.check(groups)
    split = None
    if any(group.is_split_further for group in groups):
        if mesh is not None:
            raise InvalidArgument(
                "mesh cannot be combined with tensor parallelism, because it lacks the "
                "tensor-parallel ranks of each replica: give fully_shard both of its dimensions"
            )
        split = TensorParallel(groups)
    reduction = None
    if mesh is not None or replicated == {True}:
        robust, reduction = _over_replicas(groups, arguments, mesh, split)
    elif split is not None:
        robust = _over_split_shards(groups, arguments, split)
    else:
        robust = _over_shards(groups, arguments)
    if robust._watch is not None:
        robust._prober = _probes.prober_of(
            model, robust.communicators[0], robust._selections, split, reduction is not None, probes
        )
    _Steps(model, groups, robust, reduction, split)
    return robust
