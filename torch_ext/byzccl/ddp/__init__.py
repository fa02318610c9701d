# SPDX-License-Identifier: MIT
"""Robust gradients for DistributedDataParallel."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C, _compatibility, report
from byzccl._distributed import injection, jobs, launch_order
from byzccl._distributed.injection import Tamper
from byzccl._elastic.replica_checks import Replicas, among_ranks
from byzccl._inputs import votes
from byzccl._inputs.timeouts import Timeout
from byzccl._probe import prober
from byzccl._probe.verdict import Verdict
from byzccl._training import capture, checkpoints, coverage, robust_state, setting
from byzccl._training.voters import MeshCommunicator, ranks
from byzccl._watch.rank_watch import Watch
from byzccl._watch.suspicion import RankRecord
from byzccl.communicator import Communicator
from byzccl.ddp import _buffers, _probes, _tensor_parallel
from byzccl.ddp._copies import Copied, connect, release
from byzccl.ddp._managed import managed_device, managed_parameters
from byzccl.ddp._survival import check_start, check_survival
from byzccl.ddp._wrappers import ddp_of, modules_of
from byzccl.errors import Drift, Error, QuorumLostError, TransportError
from byzccl.options import (
    DEFAULT_RULE,
    CommunicatorOptions,
    RanksPerVoter,
    StepOptions,
    collect,
    compressed_dtype,
    refuse,
)
from byzccl.rule import RuleLike, core_rule

_UNSUPPORTED = {"mesh": "is for HSDP: DDP reduces over its own process group"}


def _voters_of(communicator: Communicator) -> int:
    return communicator.size // communicator.ranks_per_voter // communicator._options.parts


class Robust:
    """The communication hook of one DDP module: one selection per step, over the whole gradient.

    Each bucket is exchanged as soon as DDP hands it over, while the backward pass continues. The
    rule selects when every parameter that DDP manages has been seen; then all buckets become the
    aggregate. With `algorithm="sketched"` or `planned`, guarded_mean and clipped_mean decide for
    each bucket instead, within a budget for the whole step. With `mean` a step equals DDP's own up
    to rounding.

    The hook runs no Python, except an injected `tamper`. So an exception from a signal handler
    (KeyboardInterrupt, a timer, a preemption) is raised when `backward()` is complete, as with
    plain DDP.

    A failed reduction raises RuntimeError from `backward()`; the original is in `error`. The
    gradients of that step are unspecified, so skip the optimizer's step. The next step begins
    cleanly, unless the error was a TransportError other than QuorumLostError: then rebuild the
    model's DDP. An exception from `tamper` is raised when the step is complete: an Exception as
    RuntimeError, and any other unchanged.

    On a CUDA device a reduction can also fail after `backward()` has returned. The gradients then
    become NaN and the next step raises. If the optimizer has applied them, the model's
    `state_dict()` raises Error.

    With `planned`, a CUDA graph can capture a step, except with `tamper`, `robust_buffers`,
    `check_replicas(every=...)`, `probe_every`, byzccl.Replay, or a watch that measures, ignores or
    raises. After a capture, report(), `excluded` and state_dict() wait for the whole device, and
    momentum that a loaded state lacks restarts from zero.
    """

    def __init__(
        self,
        model: DistributedDataParallel,
        rule: RuleLike,
        communicator: Communicator,
        tamper: Tamper | None = None,
        *,
        compress: torch.dtype | None = None,
        weights: float | None = StepOptions.weights,
        participating: bool = StepOptions.participating,
        weight_cap: float = StepOptions.weight_cap,
        momentum: float = StepOptions.momentum,
        enforce: bool = StepOptions.enforce,
        against: str | None = StepOptions.against,
    ) -> None:
        step = collect(StepOptions, locals() | {"compress": None})  # `compress` is a dtype here
        self.communicator = communicator
        self._rule = core_rule(rule)
        self._enforce = step.enforce
        self._against = step.against
        self._compress = compress
        self._assigned_error: tuple[int, BaseException | None] | None = None
        with _compatibility.injecting(tamper=tamper):
            tamper = injection.current().tamper
        self._tampers = tamper is not None
        self._voters = _voters_of(communicator)
        self._split: _tensor_parallel.TensorParallel | None = None
        self._has_momentum = step.momentum > 0
        self._global_rank = jobs.own_rank()
        parameters, managed = list(model.module.named_parameters()), managed_parameters(model)
        self._shapes = {name: parameter.shape for name, parameter in parameters}
        ids = set(map(id, managed))
        self._dtypes = {name: p.dtype for name, p in parameters if id(p) in ids}
        """This holds only the parameters whose gradients are reduced."""
        on_cuda = communicator.device.type == "cuda"
        # Tensor parallelism launches collectives in the backward pass.
        order_matters = communicator._options.parts > 1 or launch_order.matters_for(model)
        self._hook = _C.ReducerHook(
            model.reducer,
            communicator._open(),
            self._rule,
            parameters,
            bool(model.skip_all_reduce_unused_params),
            tamper,
            compress=compress,
            weight_cap=step.weight_cap,
            momentum=step.momentum,
            enforce=step.enforce,
            keeps_launch_order=on_cuda and order_matters,
            lowers_f=step._lowers_f,
        )
        if on_cuda:
            checkpoints.guard(model.module, self)
        self._reducer = weakref.ref(model.reducer)
        self._coverage = coverage.Coverage([model.module])
        self._replicas = Replicas(model, communicator, self._hook)
        self._participating = True
        self.weights = weights
        self.participating = participating
        if model.logger is not None:  # DDP's constructor makes it
            model.logger._set_comm_hook_name("byzccl")
        voters = ranks(communicator, self._replicas.model)._replace(momentum=step.momentum)
        self.watch = Watch(self, self._hook, voters, on_exceed="warn")
        """Keeps a record of each rank; byzccl.watch() gives it other settings."""
        self._probe_with(model, [], prober.Settings())
        coverage.guard(model.reducer, managed, self._reductions)
        connect(model, self._before_forward)

    @property
    def rule(self) -> str:
        """The rule's canonical text. A new rule applies from the next step on.

        Set it on all ranks between the same two steps.
        """
        return self._rule.text

    @rule.setter
    def rule(self, rule: RuleLike) -> None:
        core = core_rule(rule)
        if self._split is not None:
            _tensor_parallel.check_rule(core, self._voters)
        self._hook.use_rule(core)
        self._rule = core

    @property
    def enforce(self) -> bool:
        """False if gradients are the plain mean, and the rule only reports."""
        return self._enforce

    @property
    def weights(self) -> float | None:
        """The number of samples or tokens that this rank's gradient averages, or None.

        With None all ranks count equally, and with 0 this rank does not participate. A new value
        applies from the next step on, so set it before each backward pass.
        """
        return self._weights

    @weights.setter
    def weights(self, weights: float | None) -> None:
        number = None if weights is None else votes.number_of(weights, "weights")
        self._hook.use_vote(self._participating, number)
        self._weights = number

    @property
    def participating(self) -> bool:
        """Whether the rule sees this rank's gradient, from the next step on."""
        return self._participating

    @participating.setter
    def participating(self, participating: bool) -> None:
        flag = votes.flag_of(participating, "participating")
        self._hook.use_vote(flag, self._weights)
        self._participating = flag

    @property
    def error(self) -> BaseException | None:
        """The exception of the last step; None if it succeeded.

        An assigned value lasts until the next step begins, and hides no error after a capture.
        """
        error = self._hook.error()
        if isinstance(error, TransportError) and not isinstance(error, QuorumLostError):
            self.communicator.failure = error
        if error is not None and self.watch._follows_replays:  # Replays do not advance `begun`.
            return error
        if self._assigned_error is not None and self._assigned_error[0] == self._hook.begun:
            return self._assigned_error[1]
        return error

    @error.setter
    def error(self, error: BaseException | None) -> None:
        self._assigned_error = (self._hook.begun, error)

    def report(self) -> report.Report | None:
        """Returns the last step's report; None before the first. Waits for a CUDA device."""
        last = self._hook.report()
        return None if last is None else report.read(last)

    def _reductions(self) -> int | None:
        """The replays of a CUDA graph are not counted, so the number is then unknown."""
        return None if self.watch._follows_replays else self._hook.begun

    def _wait_for_failure(self) -> BaseException | None:
        self._hook.report()  # stores the error of a step that fails on the device
        return self.error

    @property
    def lost(self) -> tuple[int, ...]:
        """The lost ranks, without which training has continued."""
        left = self.communicator.left
        return tuple(rank for rank in range(self.communicator.size) if rank not in left)

    @property
    def excluded(self) -> tuple[int, ...]:
        """For each rank or voter, the number of steps in which it got no weight but others did.

        The counts stay 0 for coordinate-wise rules. On a CUDA device, reading them waits for all
        steps so far.
        """
        return tuple(self._hook.counts().excluded)

    @property
    def altered(self) -> tuple[int, ...]:
        """For each rank or voter, the number of steps in which it was flagged as an outlier.

        guarded_mean has then left it out, and clipped_mean has limited it. While all counts are 0,
        these rules have given the plain mean. It waits for a CUDA device like `excluded`.
        """
        return tuple(self._hook.counts().altered)

    @property
    def unguarded(self) -> int:
        """The number of steps in which too few ranks participated to outvote a bad one."""
        return self._hook.counts().unguarded

    @property
    def against(self) -> str | None:
        """The threat that robustify was given, or None."""
        return self._against

    def check_replicas(
        self,
        optimizer: torch.optim.Optimizer | None = None,
        *,
        every: int | None = None,
        heal: bool = True,
    ) -> tuple[Drift, ...]:
        """Compares the model on all ranks bit for bit and heals it, like byzccl.check_replicas.

        It uses the communicator of the gradients, and trusts owners and relays as much as gradient
        reductions do. With `ranks_per_voter` or tensor parallelism, the first call creates a second
        communicator, among the ranks of DDP's group.

        With `every`, the check repeats after every that many gradient reductions. It runs before a
        forward pass, which then raises the errors that this call would raise. Steps in between cost
        nothing. Another call with `every` replaces the schedule, and 0 ends it.

        Parameters and buffers that DDP ignores are left out. A model that was in a Join context is
        checked only by explicit calls: ranks that have joined hold older values until the context
        ends.
        """
        if self.watch._follows_replays and every:
            raise capture.unchangeable("check_replicas(every=...)")
        return self._replicas.check(optimizer, every, heal)

    def probe(
        self, loss: Callable[[Any], object] | None = None, batch: object = None
    ) -> tuple[Verdict, ...]:
        """Tests all devices now, and returns a Verdict for each rank, in rank order.

        All ranks compute the gradient of one rank's batch, and compare the results
        (docs/guide/probe.md). That leaves the training unchanged. Call it on every rank, between
        steps. Without arguments it repeats the first forward pass of the last step. Otherwise it
        runs `loss(batch)`, where each rank gives a batch of its own.

        Raises InvalidArgument before the first step unless `loss` is given, with `survive=True`,
        and once a warning has said that no more probes run.
        """
        return self._prober.probe(self.watch, loss, batch)

    def _probe_with(
        self,
        model: DistributedDataParallel,
        holders: list[torch.nn.Module],
        settings: prober.Settings,
    ) -> None:
        self._prober = _probes.prober_of(model, holders, self.communicator, self._hook, settings)
        self._root = weakref.ref(self._prober.model().root)

    def suspects(self) -> tuple[RankRecord, ...]:
        """Returns the ranks that are currently suspects, like `watch.suspects()`."""
        return self.watch.suspects()

    def _continue_at(self, step: int) -> None:
        """Gives the first backward pass this number in messages and in the run log."""
        self.watch._first_step = step - self._hook.counts().passes

    def _before_forward(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        model = self._replicas.model()
        assert model is not None  # the model is the caller, so it is alive
        if model.reducer is not self._reducer():
            raise Error(
                "DDP has rebuilt its Reducer since robustify, so no rule would guard the "
                "gradients: build a new DistributedDataParallel, and call robustify on that"
            )
        if self.communicator.survives:
            check_start(self.lost, self._hook.begun, model)
        if torch.is_grad_enabled():
            self._coverage.check()
            is_reduced = model.require_backward_grad_sync
            coverage.before_pass(model.reducer, model.module, is_reduced=is_reduced)
        self.watch.look()
        if not capture.is_capturing(self.communicator.device):
            self._replicas.check_if_due(model)
        elif torch.is_grad_enabled():
            self._before_capture(model)
        if (root := self._root()) is not None:
            self._prober.before_forward(self.watch, root, args, kwargs)
        if self._split is not None:
            self._split.before_forward(model)

    def _before_capture(self, model: DistributedDataParallel) -> None:
        if not model.require_backward_grad_sync:
            return
        if not self.communicator._options.planned:
            raise capture.refusal("without planned=True")
        if self._tampers:
            raise capture.needs_host("tamper")
        if self._replicas.is_scheduled():
            raise capture.needs_host("check_replicas(every=...)")
        if _buffers.are_robust(model):
            raise capture.needs_host("robust_buffers")
        self.watch._follow_replays()

    def __reduce__(self) -> tuple[type[Copied], tuple[()]]:
        return Copied, ()

    def state_dict(self) -> dict[str, Any]:
        """Returns the counts, the rule's state and this rank's momentum, for a checkpoint.

        Only the momentum differs between ranks. The keys are complete before the first step, so
        torch.distributed.checkpoint can load into a new job.
        """
        counts = self._hook.counts()  # It waits for replays, which write the tensors below.
        outputs, momentum = self._hook.previous_outputs(), self._hook.momentum()
        if self._rule.needs_previous(self._voters):
            outputs = self._or_zeros(outputs)  # the rule starts from zero
        own = {}
        if self._has_momentum:
            own = robust_state.owned_by(self._global_rank, momentum)
            if self._hook.begun == 0:
                momentum = self._or_zeros(momentum)
        state = robust_state.State(counts, outputs, momentum, [self._hook.budget.history()])
        return robust_state.write(self.rule, state) | own

    def _or_zeros(self, tensors: robust_state.Outputs) -> robust_state.Outputs:
        """Adds zeros for the reduced parameters that have no tensor yet."""
        known, device = dict(tensors), self.communicator.device
        for name, dtype in self._dtypes.items():
            if name not in known:
                known[name] = torch.zeros(self._shapes[name], dtype=dtype, device=device)
        return list(known.items())

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a state_dict(). Raises InvalidArgument if its version, size or model differs.

        The momentum of another rank is never loaded: this rank then logs a warning, and restarts
        its momentum from its next gradient. A previous output that the rule does not use may come
        from any model.
        """
        loaded = robust_state.read(state, self._voters)
        counts, outputs, shown, _ = loaded
        if error := robust_state.misfit(outputs, self._shapes):
            if self._rule.needs_previous(self._voters):
                raise error
            outputs = []
        momentum = []
        if self._has_momentum:
            if error := robust_state.misfit(shown, self._shapes):
                raise error
            momentum = robust_state.momentum_of(self._global_rank, state)
        self._hook.load(counts, outputs, momentum)
        robust_state.load_budgets([self._hook.budget], loaded)
        self.watch.begin_anew()


def robustify(
    model: DistributedDataParallel | object,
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
    ranks_per_voter: RanksPerVoter = CommunicatorOptions.ranks_per_voter,
    weights: float | None = StepOptions.weights,
    participating: bool = StepOptions.participating,
    weight_cap: float = StepOptions.weight_cap,
    enforce: bool = StepOptions.enforce,
    survive: bool = StepOptions.survive,
    momentum: float = StepOptions.momentum,
    compress: str | None = StepOptions.compress,
    robust_buffers: bool = StepOptions.robust_buffers,
    tamper: Tamper | None = None,
    delay_ms: int = 0,
    deceit: str = "none",
    **unsupported: object,
) -> Robust:
    """Replaces the mean of `model`'s gradients by the robust aggregate of `rule`.

    `model` is a DistributedDataParallel, or a module or object that holds exactly one, such as
    torch.compile(ddp) or a trainer. Call this once, on every rank of the model's group, before the
    first backward pass. If `model` has trainable parameters that no rule guards, now or later, the
    next step logs a warning that names them. To try an adversary, use byzccl.attack.inject;
    `tamper`, `delay_ms` and `deceit` are deprecated forms of it.

    With tensor parallelism, call it on all ranks of the mesh, before the first forward pass. The
    ranks of a replica then share one vote, and parameters that are not sharded count as copies.

    byzccl.options describes the keywords. If `weights` or `participating` change, set the
    attributes of the returned object before each backward pass.

    Parameters may differ in dtype: each bucket is measured and combined in its own dtype, and the
    rule selects once over all of them. On a CUDA device gradients are sent over byzccl's own NCCL
    communicator, whatever the backend of the model's group is. No step waits for the device, except
    with `survive`, with `integrity`, and without `planned` for a rule that keeps its previous
    output (centered_clipping). With `planned`, a CUDA graph can capture a whole step.

    Raises InvalidArgument if

    - the hook would not see every gradient: the Python reducer, delayed all-reduce, DDP's mixed
      precision, an optimizer in the backward pass
    - a gradient is sparse, complex or on another device
    - the model has another hook
    - tensor parallelism has uneven shards or several meshes, or is combined with `survive`,
      `ranks_per_voter` or centered_clipping
    - `robust_buffers` is set and a buffer is sparse or quantized
    - `survive` is set and the rule has no f, or DDP needs all ranks in every step: it broadcasts
      buffers, or looks for unused parameters
    - the rule is unknown, needs more voters, or cannot run with the algorithm
    - `survive` is combined with `probe_every`
    - an option cannot apply, such as `mesh`

    Args:
        probe_every: tests all devices with a probe once in this many steps, and whenever a rank
            becomes a suspect (docs/guide/probe.md); 0 for never. With `against="faults"`, up to f
            confirmed devices no longer count. It takes three ranks, or else has no effect.
        exclude_file: a file to which rank 0 adds the host of each device that a probe confirms,
            one per line, unless `enforce` is False.
    """
    arguments = dict(locals())
    setting.choose(arguments)  # It checks the keywords before anything else.
    refuse("robustify", unsupported, _UNSUPPORTED)
    probes = prober.settings_of(arguments)
    ddp = ddp_of(model)
    device, group = managed_device(ddp), ddp.process_group
    rule, options, step = setting.choose(arguments, group.size(), device)
    core_rule(rule).check_ranks(group.size(), options._core())
    split = None
    if step.enforce and _tensor_parallel.meshes_of(ddp):  # A shared vote overwrites gradients.
        _tensor_parallel.check_options(**vars(options), **vars(step))
        _tensor_parallel.check_rule(core_rule(rule), group.size())
        split = _tensor_parallel.TensorParallel(ddp)
    if step.robust_buffers:
        _buffers.check_buffers(ddp)
    if step.survive:
        core_rule(rule).check_surviving()
        check_survival(ddp, step.robust_buffers)
    with _compatibility.injecting(tamper=tamper, delay_ms=delay_ms, deceit=deceit):
        faults = injection.current()
        if split is None:
            communicator = Communicator(group, device=device, **vars(options))
        else:
            options = replace(options._for_group(group), parts=split.ranks.size(1))
            communicator = MeshCommunicator(split.ranks, device, options)
    # The size of a node is known only now.
    arguments["ranks_per_voter"] = communicator.ranks_per_voter
    rule = (chosen := setting.choose(arguments, group.size(), device)).rule
    core_rule(rule).check_ranks(communicator.size, communicator._options._core())
    if step.survive:
        jobs.survive(communicator, group)
    of_buffers = among_ranks(communicator, group) if step.robust_buffers else None
    release(ddp)
    _buffers.detach(ddp)
    with injection.inject(**vars(faults)):
        robust = Robust(
            ddp,
            rule,
            communicator,
            compress=compressed_dtype(step.compress),
            weights=step.weights,
            participating=step.participating,
            weight_cap=step.weight_cap,
            momentum=step.momentum,
            enforce=step.enforce,
            against=step.against,
        )
    setting.announce(chosen, robust.watch.voters)
    if split is not None:
        robust._split = split
        split.attach(ddp)
    holders = modules_of(model)
    robust._probe_with(ddp, holders, probes)
    robust._coverage = coverage.Coverage([ddp.module, *holders])
    if of_buffers is not None:
        robust._replicas.communicator = of_buffers
        _buffers.attach(ddp, of_buffers, robust._hook)
        _buffers.warn_of_unreached(ddp, holders)
    else:
        _buffers.warn_of_broadcasts(ddp)
    return robust
