# SPDX-License-Identifier: MIT
"""The communication hook of a DistributedDataParallel, and the checks between its steps."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl._base.operands import as_real
from byzccl._collectives import capture, injection, jobs, launch_order
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.voters import ranks
from byzccl._monitor import coverage
from byzccl._monitor.replicas.replica_checks import Replicas
from byzccl._monitor.saved import Saved
from byzccl._monitor.sources.replica_guard import ReplicaGuard
from byzccl._rules.rule import RuleLike, core_rule
from byzccl._torch import ddp as torch_ddp
from byzccl._training import checkpoints, robust_state
from byzccl._training import robust as _robust
from byzccl._training.running_statistics import RunningStatistics
from byzccl.ddp import _buffers, _join
from byzccl.ddp._copies import Copied, connect
from byzccl.ddp._description import Description
from byzccl.ddp._managed import managed_parameters
from byzccl.ddp._survival import FirstBuckets
from byzccl.ddp._tensor_parallel import TensorParallel
from byzccl.errors import Drift, Error, QuorumLostError, TransportError
from byzccl.options import StepOptions, compressed_dtype


def _may_join(model: weakref.ref[DistributedDataParallel]) -> bool:
    ddp = model()
    return ddp is None or torch_ddp.may_join(ddp)


class Robust(_robust.Robust):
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
        described: Description,
        rule: RuleLike,
        communicator: Communicator,
        step: StepOptions,
        split: TensorParallel | None,
    ) -> None:
        """Only robustify() creates it."""
        model, compress = described.ddp, compressed_dtype(step.compress)
        self.communicator = communicator
        self._compress = compress
        self._assigned_error: tuple[int, BaseException | None] | None = None
        tamper = injection.current().tamper
        self._tampers = tamper is not None
        self._split = split
        self._has_momentum = step.momentum > 0
        self._history = step._new_history()
        self._global_rank = jobs.own_rank()
        parameters, managed = list(model.module.named_parameters()), managed_parameters(model)
        # DDP's buckets, and so the rule's state, hold a complex element as two real ones.
        real = {name: as_real(p.detach()) if p.is_complex() else p for name, p in parameters}
        self._shapes = {name: each.shape for name, each in real.items()}
        ids = set(map(id, managed))
        reduced = [(name, real[name]) for name, p in parameters if id(p) in ids]
        self._dtypes = {name: each.dtype for name, each in reduced}
        """This holds only the parameters whose gradients are reduced."""
        self._strides = robust_state.strides_of(reduced)
        on_cuda = communicator.device.type == "cuda"
        # Tensor parallelism launches collectives in the backward pass.
        order_matters = communicator._options.parts > 1 or launch_order.matters_for(model)
        self._hook = _C.ReducerHook(
            model.reducer,
            communicator._open(),
            core_rule(rule),
            parameters,
            bool(model.skip_all_reduce_unused_params),
            tamper,
            compress=compress,
            weight_cap=step.weight_cap,
            momentum=step.momentum,
            enforce=step.enforce,
            keeps_launch_order=on_cuda and order_matters,
            lowers_f=step._lowers_f,
            widens=step._widens,
            history=self._history,
            checks_result=step._checks_result,
            discards_non_finite=step.discard_non_finite,
            ceiling=step.ceiling,
            isolates_non_finite=step._is_recipe,
        )
        n = communicator.size // communicator.ranks_per_voter // communicator._options.parts
        super().__init__(self._hook, [communicator], rule, step, n)
        if on_cuda:
            checkpoints.guard(model.module, self)
        self._torch_reducer = weakref.ref(model.reducer)
        self._first_buckets = FirstBuckets()
        self._coverage = coverage.Coverage([model.module, *described.holders])
        self._replicas = Replicas(model, communicator, self._hook)
        self._use_vote(step)
        torch_ddp.log_hook_name(model, "byzccl")
        may_join = partial(_may_join, self._replicas.model)
        voters = ranks(communicator)._replace(momentum=step.momentum, may_join=may_join)
        self._begin_job(self._hook, voters)
        self._statistics = RunningStatistics(model.module, step.enforce, self._job, "wrapped")
        self._statistics.follow(model, has_pre_hook=True)
        self._updates.follow(self._hook.non_finite_gradients)
        self._job.read_error = self._hook.error
        self._root, self._guard = described.weak.root, ReplicaGuard(described.weak, communicator)
        self._job.describe(described.weak)
        self._job.monitor.add(self._guard)
        coverage.guard(model.reducer, managed, self._reductions)
        connect(model, self._before_forward, self._statistics.after_broadcast)
        torch_ddp.before_reduction_in_join(model, self._before_reduction_in_join)

    def _use_rule(self, rule: _C.Rule) -> None:
        if self._split is not None:
            _C.check_training(is_tensor_parallel=True, rule=rule, voters=len(self._compared()))
        is_new = rule.text != self.rule
        super()._use_rule(rule)
        # A step that failed may have taken a loaded history on only some of the survivors.
        if is_new and self.lost:
            self._hook.budget.load((), (), 0.0)

    @property
    def error(self) -> BaseException | None:
        """The exception of the last step; None if it succeeded.

        An assigned value lasts until the next step begins, and hides no error after a capture.
        """
        error = self._job.last_error()
        if isinstance(error, TransportError) and not isinstance(error, QuorumLostError):
            self.communicator.failure = error
        if error is not None and self._job.is_replayed:  # Replays do not advance `begun`.
            return error
        if self._assigned_error is not None and self._assigned_error[0] == self._hook.begun:
            return self._assigned_error[1]
        return error

    @error.setter
    def error(self, error: BaseException | None) -> None:
        self._assigned_error = (self._hook.begun, error)

    def _reductions(self) -> int | None:
        """The replays of a CUDA graph are not counted, so the number is then unknown."""
        return None if self._job.is_replayed else self._hook.begun

    def _wait_for_failure(self) -> BaseException | None:
        self._hook.report()  # stores the error of a step that fails on the device
        return self.error

    @property
    def lost(self) -> tuple[int, ...]:
        """The lost ranks, without which training has continued."""
        left = self.communicator.left
        return tuple(rank for rank in range(self.communicator.size) if rank not in left)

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
        if self._job.is_replayed and every:
            raise capture.unchangeable("check_replicas(every=...)")
        drifts = self._replicas.check(optimizer, every, heal)
        self._record_drifts(drifts)
        return drifts

    def _record_drifts(self, drifts: Sequence[Drift]) -> None:
        for drift in drifts:
            in_job = self._replicas.communicator.global_ranks[drift.rank]
            rank = self.communicator.global_ranks.index(in_job)
            self._job.monitor.checks.note_repair(self._job.next_step(), rank, drift.first)

    def _continue_at(self, step: int, saved: Saved | None) -> None:
        """Gives the first backward pass and the first update this number."""
        self._job.first = step - self._hook.counts().passes
        self._job.optimizers.resume(step)
        # Only some ranks of the new group may have loaded a state.
        if saved is not None:
            self._job.monitor.core.resume(saved.write())
        self._job.monitor.core.align(has_resumed=saved is not None)

    def _before_forward(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        model = self._replicas.model()
        assert model is not None  # the model is the caller, so it is alive
        if model.reducer is not self._torch_reducer():
            raise Error(
                "DDP has rebuilt its Reducer since robustify, so no rule would guard the "
                "gradients: build a new DistributedDataParallel, and call robustify on that"
            )
        self._statistics.before_pass()
        _buffers.note_join(model, has_joined=False)
        if torch.is_grad_enabled():
            self._coverage.check()
            is_reduced = model.require_backward_grad_sync
            coverage.before_pass(model.reducer, model.module, is_reduced=is_reduced)
        error = self._job.last_error()
        if error is not None and not self._job.is_replayed:  # That step has got no number.
            with suppress(Error):  # The next reduction raises it.
                self._job.align(self._hook.counts().passes)
        self.watch.look()
        if not capture.is_capturing(self.communicator.device):
            self._record_drifts(self._replicas.check_if_due(model))
        elif torch.is_grad_enabled():
            self._before_capture(model)
        if self.communicator.survives and self.lost:
            self._first_buckets.keep(model, self._hook.begun)
        if self._probes is not None and (root := self._root()) is not None:
            self._probes.before_forward(self.watch, root, args, kwargs)
        if self._split is not None:
            self._split.before_forward(model)

    def _before_reduction_in_join(self, has_joined: bool) -> None:
        model = self._replicas.model()
        assert model is not None  # the model is the caller, so it is alive
        _join.leave_out_joined(model, self._hook, self._step, has_joined)
        with self._guard.before_reduction_in_join(self._job, has_joined):
            self.watch._look_in_join(has_joined)

    def _before_capture(self, model: DistributedDataParallel) -> None:
        if not model.require_backward_grad_sync:
            return
        self.communicator._open().check_capture()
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

        "last_clean_step" is as in Verdict, and "faulty_devices" lists those that were confirmed.
        Only the momentum differs between ranks. The keys are complete before the first step, so
        torch.distributed.checkpoint can load into a new job.
        """
        counts = self._counts()  # It waits for replays, which write the tensors below.
        outputs, momentum = self._hook.previous_outputs(), self._hook.momentum()
        if self._rule.needs_previous(len(self._compared())):
            outputs = self._or_zeros(outputs)  # the rule starts from zero
        own = {}
        if self._has_momentum:
            own = robust_state.owned_by(self._global_rank, momentum)
            if self._hook.begun == 0:
                momentum = self._or_zeros(momentum)
        budget = robust_state.Budget(*self._hook.budget.history())
        # After a loss, the budget numbers the ranks that are left, unlike the job that loads it.
        if self.lost:
            budget = budget.without_ranks()
        histories = [] if self._history is None else [("", self._history.state())]
        state = robust_state.State(counts, outputs, momentum, [budget], histories)
        shared = robust_state.write(self.rule, state) | self._health_state()
        return shared | own | {"strides": self._strides}

    def _or_zeros(self, tensors: robust_state.Outputs) -> robust_state.Outputs:
        """Adds zeros for the reduced parameters that have no tensor yet."""
        known, device = dict(tensors), self.communicator.device
        for name, dtype in self._dtypes.items():
            if name not in known:
                known[name] = torch.zeros(self._shapes[name], dtype=dtype, device=device)
        return list(known.items())

    def _load(self, state: Mapping[str, Any]) -> None:
        loaded = self._read_state(state)
        counts, outputs, shown, *_ = loaded
        if error := robust_state.misfit(outputs, self._shapes):
            if self._rule.needs_previous(len(self._compared())):
                raise error
            outputs = []
        momentum = []
        if self._has_momentum:
            if error := robust_state.misfit(shown, self._shapes):
                raise error
            momentum = robust_state.momentum_of(self._global_rank, state)
        outputs = robust_state.reordered(outputs, state, self._strides)
        self._hook.load(counts, outputs, robust_state.reordered(momentum, state, self._strides))
        robust_state.load_budgets([self._hook.budget], loaded)
        if self._history is not None:
            self._history.load(dict(loaded.histories).get("", ()))
