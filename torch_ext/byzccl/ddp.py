# SPDX-License-Identifier: MIT
"""Robust gradients for DistributedDataParallel."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C, buffers, injection, jobs, report, robust_state, votes
from byzccl.communicator import Communicator
from byzccl.copies import Copied, connect, release
from byzccl.errors import Drift, QuorumLostError, TransportError
from byzccl.managed import managed_device
from byzccl.other_hooks import compressed_dtype
from byzccl.rank_watch import Watch
from byzccl.replica_checks import Replicas
from byzccl.rule import RuleLike, core_rule
from byzccl.survival import check_rule, check_start, check_survival
from byzccl.suspicion import RankRecord
from byzccl.timeouts import Timeout
from byzccl.voters import ranks
from byzccl.wrappers import ddp_of


class Robust:
    """The communication hook of one DDP module: one selection a step, over the whole gradient.

    Each bucket is exchanged as soon as DDP hands it over, while the backward pass goes on. The rule
    selects when every parameter that DDP manages has been seen; then all buckets become the
    aggregate. With `mean` a step equals DDP's own up to rounding.

    The hook runs no Python, except an injected `tamper`. So what a signal handler raises
    (KeyboardInterrupt, a timer, a preemption) comes when `backward()` is complete, as with plain
    DDP.

    A failed reduction raises RuntimeError out of `backward()`; the original is in `error`. The
    gradients of that step are unspecified: skip the optimizer's step. The next step begins cleanly,
    unless it was a TransportError other than QuorumLostError: then build the model's DDP anew. The
    exception of a tamper comes when the step is complete: an Exception as RuntimeError, others as
    they are.
    """

    def __init__(
        self,
        model: DistributedDataParallel,
        rule: RuleLike,
        communicator: Communicator,
        *,
        compress: torch.dtype | None = None,
        weights: float | None = None,
        participating: bool = True,
        weight_cap: float = votes.WEIGHT_CAP,
        momentum: float = 0.0,
    ) -> None:
        self.communicator = communicator
        self._rule = core_rule(rule)
        votes.ballot(weights, participating, weight_cap)  # raises while the model has no hook yet
        self._hook = _C.ReducerHook(
            model.reducer,
            communicator._open(),
            self._rule,
            list(model.module.named_parameters()),
            bool(getattr(model, "skip_all_reduce_unused_params", False)),
            injection.current().tamper,
            compress=compress,
            weight_cap=votes.number_of(weight_cap, "weight_cap"),
            momentum=votes.number_of(momentum, "momentum"),
        )
        self._replicas = Replicas(model, communicator, self._hook)
        self._participating = True
        self.weights = weights
        self.participating = participating
        if model.logger is not None:  # DDP's constructor makes it
            model.logger._set_comm_hook_name("byzccl")
        self.watch = Watch(self, self._hook, ranks(communicator))
        """Keeps a record of each rank; byzccl.watch() gives it other settings."""

    @property
    def rule(self) -> str:
        """Canonical text. A new rule counts from the next step on; set it on all ranks at once."""
        return self._rule.text

    @rule.setter
    def rule(self, rule: RuleLike) -> None:
        core = core_rule(rule)
        self._hook.use_rule(core)
        self._rule = core

    @property
    def weights(self) -> float | None:
        """How many samples or tokens this rank's gradient is the mean of; None: ranks count alike.

        A new value counts from the next step on, so set it before each backward pass. 0: this rank
        does not participate.
        """
        return self._weights

    @weights.setter
    def weights(self, weights: float | None) -> None:
        self._weights = None if weights is None else votes.number_of(weights, "weights")
        self._hook.use_vote(self._participating, self._weights)

    @property
    def participating(self) -> bool:
        """Whether the rule sees this rank's gradient, from the next step on."""
        return self._participating

    @participating.setter
    def participating(self, participating: bool) -> None:
        self._participating = votes.flag_of(participating, "participating")
        self._hook.use_vote(self._participating, self._weights)

    @property
    def error(self) -> BaseException | None:
        """The exception of the last step; None if it went well."""
        error = self._hook.error()
        if isinstance(error, TransportError) and not isinstance(error, QuorumLostError):
            self.communicator.failure = error
        return error

    def report(self) -> report.Report | None:
        """Returns the last step's report; None before the first. Waits for a CUDA device."""
        last = self._hook.report()
        return None if last is None else report.read(last)

    @property
    def lost(self) -> tuple[int, ...]:
        """The ranks that training has gone on without."""
        left = self.communicator.left
        return tuple(rank for rank in range(self.communicator.size) if rank not in left)

    @property
    def excluded(self) -> tuple[int, ...]:
        """In how many steps each rank got no weight while others did. Stays 0 for column rules.

        On a CUDA device this waits for the steps so far.
        """
        _, excluded, _ = self._hook.counts()
        return tuple(excluded)

    def check_replicas(
        self,
        optimizer: torch.optim.Optimizer | None = None,
        *,
        every: int | None = None,
        heal: bool = True,
    ) -> tuple[Drift, ...]:
        """Compares the model on all ranks bit for bit and heals it, as byzccl.check_replicas.

        It uses the communicator of the gradients, and trusts owners and relays as far as they do.

        With `every` it does so again after that many reductions of gradients, always before a
        forward pass, which then raises what this call would. Steps in between cost nothing. Another
        call with `every` replaces the former; 0 ends it.

        Parameters and buffers that DDP ignores are left out. A model that was in a Join context is
        checked only on a call: ranks that have joined hold older values until the context ends.
        """
        return self._replicas.check(optimizer, every, heal)

    def suspects(self) -> tuple[RankRecord, ...]:
        """The ranks that seem to be bad now, as `watch.suspects()`."""
        return self.watch.suspects()

    def _before_forward(self) -> None:
        if self.communicator.survives:
            check_start(self.lost, self._hook.begun, self._replicas.model())
        self.watch.look()

    def __reduce__(self) -> tuple[type[Copied], tuple[()]]:
        return Copied, ()

    def state_dict(self) -> dict[str, Any]:
        """Returns what a checkpoint needs to go on, by parameter name where it concerns one.

        It is the same on every rank, but for the momentum, which is each rank's own.
        """
        hook = self._hook
        return robust_state.write(
            self.rule, hook.counts(), hook.previous_outputs(), hook.momentum()
        )

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Takes a state_dict(). Raises InvalidArgument if its version, size or model differ."""
        self._hook.load(*robust_state.read(state, self.communicator.size))
        self.watch.begin_anew()


def robustify(
    model: DistributedDataParallel | object,
    rule: RuleLike = "guarded_mean(f=1)",
    *,
    algorithm: str = "sharded",
    timeout: Timeout = None,
    robust_buffers: bool = False,
    compress: str | None = None,
    weights: float | None = None,
    participating: bool = True,
    weight_cap: float = votes.WEIGHT_CAP,
    momentum: float = 0.0,
    integrity: str = "none",
    survive: bool = False,
) -> Robust:
    """Replaces the mean of `model`'s gradients by the robust aggregate of `rule`.

    `model` is a DistributedDataParallel, or a module or object that holds exactly one, such as
    torch.compile(ddp) or a trainer. Call this once, on every rank of the model's group, before the
    first backward pass. To try an adversary, see byzccl.attack.inject.

    Parameters may differ in dtype: each bucket is measured and combined in its own, and the rule
    selects once over all of them. On a CUDA device gradients travel over an NCCL communicator of
    byzccl's own, whatever the backend of the model's group is. No step waits for the device, except
    with `survive`, with `integrity` and with a rule that keeps its previous output
    (centered_clipping).

    Raises InvalidArgument if

    - the hook would not see every gradient: the Python reducer, delayed all-reduce, DDP's mixed
      precision, an optimizer in the backward pass
    - a gradient is sparse, complex or on another device
    - the model has another hook
    - `robust_buffers` are wanted and a buffer is sparse or quantized
    - `survive` is wanted and the rule has no f, or DDP needs all ranks in every step: it broadcasts
      buffers, or looks for unused parameters
    - the rule is unknown or needs more ranks

    Args:
        timeout: how long a rank may keep the others waiting before they name it, as in
            Communicator; None is the timeout of the model's group.
        robust_buffers: makes the model's buffers, such as BatchNorm's running statistics, the
            coordinate-wise median of all ranks' whenever DDP would broadcast those of rank 0
            (docs/guide/ddp.md). Without it, a UserWarning says so if DDP broadcasts floating-point
            buffers.
        weights: how many samples or tokens this rank's gradient is the mean of. The rule selects
            without weights, and the result is the weighted mean of the selected gradients. If the
            number changes, set `robust.weights` before each backward pass.
        participating: False while this rank has nothing to say; `robust.participating` later on.
        weight_cap: as in byzccl.all_reduce; the same on all ranks.
        momentum: each rank sends `m = momentum * m + (1 - momentum) * gradient` instead of its
            gradient, so that honest ranks are closer to each other. The optimizer then needs none
            of its own (docs/guide/ddp.md).
        integrity: "checked" finds gradients and results that are altered on their way, and ranks
            that give others different results; "audited" also ranks that give all the same wrong
            one, as in Communicator.
        survive: if ranks are lost, the others go on without them. They connect anew and repeat the
            step from the same gradients: `backward()` takes longer, and raises nothing
            (docs/guide/recovering.md).
        compress: "bf16" or "fp16": gradients of more bits travel and are compared in that type, as
            under torch's bf16_compress_hook and fp16_compress_hook. The aggregate comes back in the
            gradient's own.
    """
    ddp = ddp_of(model)
    device = managed_device(ddp)
    size = ddp.process_group.size()
    core_rule(rule).check_ranks(size)
    sent_as = compressed_dtype(compress)
    if robust_buffers:
        buffers.check_buffers(ddp)
    if votes.flag_of(survive, "survive"):
        check_rule(rule)
        check_survival(ddp, robust_buffers)
    communicator = Communicator(
        ddp.process_group, algorithm, timeout, device=device, integrity=integrity
    )
    if survive:
        jobs.survive(communicator, ddp.process_group)
    release(ddp)
    buffers.detach(ddp)
    robust = Robust(
        ddp,
        rule,
        communicator,
        compress=sent_as,
        weights=weights,
        participating=participating,
        weight_cap=weight_cap,
        momentum=momentum,
    )
    connect(ddp, robust._before_forward)
    if robust_buffers:
        buffers.attach(ddp, communicator, robust._hook)
    else:
        buffers.warn_of_broadcasts(ddp)
    return robust
