# SPDX-License-Identifier: MIT
"""Replay, which probes with a function of the user and with the very batch of a suspect."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

import torch

from byzccl import _C
from byzccl._base.arguments import count_of, type_name
from byzccl._base.user_input import user_path
from byzccl._base.verdict import Diagnosis, Verdict
from byzccl._collectives import capture
from byzccl._monitor.last_pass import Pass, autocast_of
from byzccl._monitor.probe import random_state
from byzccl._monitor.probe.peers import Impossible
from byzccl._monitor.probe.prober import MAX_BYTES, Prober
from byzccl._monitor.probe.summary import Summary
from byzccl._monitor.probe.suspects import Suspects, without_replay
from byzccl._monitor.probe.tensor_tree import TensorTree
from byzccl._monitor.probe.trial import Model, Work
from byzccl._monitor.watch.suspicion import RankRecord
from byzccl._torch import ddp as torch_ddp
from byzccl._torch.autograd import version_of
from byzccl.errors import InvalidArgument

_LEAST_TRANSIENT = 1.5
"""A step was wrong if it is this many times the smaller norm away from its replay. Less can come
from the random numbers of compiled kernels, or from state that the forward pass has advanced."""
_OVERFLOW, _OVERFLOW_FP16 = 1e18, 6e4
"""A gradient with a smaller norm overflows neither in a distance nor, for the second, when it is
compressed to float16."""


class _Kept(NamedTuple):
    """One pass of the current step."""

    inputs: Pass
    tensors: list[torch.Tensor]
    versions: list[int]
    """The version counters of the tensors, which an operation in place increments."""


class Replay:
    """Runs the backward passes of a robustified DDP, and finds out why a rank became a suspect.

        replay = byzccl.Replay(robust, lambda batch: loss_fn(ddp(batch["x"]), batch["y"]))
        for batch in loader:
            optimizer.zero_grad()
            replay.backward(batch)
            optimizer.step()

    In the step in which a rank becomes a suspect, all ranks compute its gradient again, from its
    batch, buffers and random state (of torch, `random` and `numpy.random`). That is a probe, which
    leaves the training unchanged. Unlike `probe_every`, it covers the loss function, and compares
    the result with that of the bad step itself. docs/reference/probe.md describes the verdicts.
    They go to the log, to `RankRecord.verdict` and to `on_verdict`.

    Create it on every rank with the same settings; that is a collective operation.

    Args:
        robust: what byzccl.ddp.robustify returned.
        loss: returns the scalar loss of a batch. Apart from modules and the random state, the
            result must depend only on the batch. Put autocast and loss scaling inside it.
        every: also replays the batch of one rank in turn, once in this many steps; 0 for never.
        on_verdict: called on every rank with each Verdict.
        exclude_file: a file to which rank 0 adds the host of each faulty device, one per line.
        max_bytes: the limit for the batches and buffers of one step, which are sent to all ranks.
            A larger step gets the verdict "inconclusive".

    Raises InvalidArgument for wrong types and values, fewer than three ranks, `survive=True`, FSDP,
    `replicate()`, and a model with SyncBatchNorm or tensor parallelism.
    """

    def __init__(
        self,
        robust: Any,
        loss: Callable[[Any], torch.Tensor],
        *,
        every: int = 0,
        on_verdict: Callable[[Verdict], object] | None = None,
        exclude_file: str | os.PathLike[str] | None = None,
        max_bytes: int = MAX_BYTES,
    ) -> None:
        self._robust, self._prober = robust, _prober_of(robust)
        if not callable(loss):
            raise InvalidArgument(f"loss must be callable, got {type_name(loss)}")
        if on_verdict is not None and not callable(on_verdict):
            raise InvalidArgument(f"on_verdict must be callable, got {type_name(on_verdict)}")
        if exclude_file is not None and not isinstance(exclude_file, (str, os.PathLike)):
            raise InvalidArgument(f"exclude_file must be a path, got {type_name(exclude_file)}")
        self._every = count_of(every, "every")
        self._max_bytes = count_of(max_bytes, "max_bytes")
        self._loss, self._on_verdict = loss, on_verdict
        self._exclude_file = None if exclude_file is None else user_path(exclude_file).absolute()
        self._model: Model = self._prober.model()
        self._peers, self._device = self._prober.site.peers, self._prober.site.device
        self._suspects = Suspects()
        self._passes: list[_Kept] = []
        self._own: Summary | None = None
        """This step's own gradient, if the step is recorded."""
        own = [self._every, self._max_bytes]
        if any(other != own for other in self._peers.gather_json(own)):
            raise InvalidArgument("every and max_bytes must be the same on all ranks")

    def backward(self, batch: Any) -> torch.Tensor:
        """Runs `loss(batch).backward()`, then the replays that are due. Returns the detached loss.

        Call it on every rank, for every backward pass: also for those under `no_sync()`. `batch`
        consists of dense tensors, numbers, strings and None, in dicts, lists and tuples. `loss`
        gets every mapping as a new dict, and may get copies of the tensors. On a CUDA device the
        call waits for the step's report.

        Raises InvalidArgument for any other batch, and for a model that was in a Join context.
        """
        assert self._model.ddp is not None
        if torch_ddp.may_join(self._model.ddp):
            raise InvalidArgument(
                "Replay needs all ranks in every step, so it cannot run in a Join"
            )
        if capture.is_capturing(self._device):
            raise capture.needs_host("byzccl.Replay")
        watch, begun = self._robust.watch, self._robust._hook.begun
        is_turn = self._every > 0 and (begun + 1) % self._every == 0
        if not self._passes:
            # A summary costs a pass over the gradient, so most steps do without.
            is_near = watch._may_become_suspect()
            self._own = Summary(len(self._model.parameters), self._device) if is_near else None
        try:
            loss = self._run(batch, copies=is_turn or self._own is not None)
        except BaseException:
            self._passes = []
            raise
        if self._robust._hook.begun == begun:  # under no_sync()
            return loss
        passes, self._passes = self._passes, []
        watch._take_in(all=True)
        step, replayed = self._prober.next_step() - 1, list[int]()
        for record in self._suspects.due(watch):
            self._suspects.mark(watch, record)
            replayed += self._replay(step, passes, self._prober.ranks_of(watch, record), record)
        if is_turn and (scheduled := begun // self._every % self._peers.size) not in replayed:
            self._replay(step, passes, [scheduled], None)
        self._prober.raise_interrupt()
        return loss

    def _run(self, batch: object, copies: bool) -> torch.Tensor:
        """Runs the real pass, and keeps what a replay needs."""
        kept = _plain(batch, torch.Tensor.clone if copies else torch.Tensor.detach)
        tensors = TensorTree(kept).tensors
        states = [random_state.state_of(g) for g in random_state.global_generators(self._device)]
        self._passes.append(_Kept(Pass((kept,), {}, states), tensors, _versions(tensors)))
        with ExitStack() as hooks:
            for row, parameter in enumerate(self._model.parameters.values()):
                if self._own is not None and parameter.requires_grad:
                    hook = partial(self._own.add_gradient, row)
                    hooks.enter_context(parameter.register_hook(hook))
            loss = self._loss(_plain(batch, lambda tensor: tensor))
            loss.backward()
        return loss.detach()

    def _replay(
        self, step: int, passes: list[_Kept], ranks: Sequence[int], record: RankRecord | None
    ) -> Sequence[int]:
        """Probes with the passes of the first of `ranks`. Returns those that got a verdict."""
        prober, watch = self._prober, self._robust.watch
        is_changed = any(_versions(one.tensors) != one.versions for one in passes)
        work = Work(
            self._loss, [one.inputs for one in passes], autocast_of(self._device),
            "it was changed in place" if is_changed else "",
        )  # fmt: skip
        findings, gradients = prober.examine(step, work, ranks[:1], self._max_bytes)
        if record is not None and len(ranks) == 1 and ranks[0] in gradients:
            finding = self._against_step(record, ranks[0], gradients[ranks[0]], passes)
            prober.explain(findings, watch, record, finding)
        elif record is not None:
            prober.explain(findings, watch, record, without_replay(record, watch.limits.k))
        verdicts = prober.publish(step, findings, ranks)
        self._robust._job.monitor.verdicts.list_hosts(verdicts, self._exclude_file)
        for verdict in verdicts:
            if self._on_verdict:
                self._on_verdict(verdict)
        return ranks

    def _against_step(
        self, record: RankRecord, rank: int, right: torch.Tensor, passes: list[_Kept]
    ) -> Diagnosis:
        """Compares a suspect's step with the sums [parameters, SUMS] that all ranks have got."""
        error = None
        if self._own is not None:
            own = self._own.table()[: len(right), 1:].double()
            smaller = torch.minimum(own.norm(), right.norm())
            error = float(((own - right).norm() / smaller).nan_to_num(math.inf, math.inf))
            error = error if right.any() or own.any() else 0.0
        has_nan = any(t.isnan().any() for one in passes for t in one.tensors)
        is_poisoned = not has_nan and any(b.isnan().any() for b in self._model.root.buffers())
        try:
            error, is_poisoned = self._peers.gather_json([error, is_poisoned])[rank]
        except Impossible as impossible:
            return Diagnosis("inconclusive", str(impossible))
        overflow = _OVERFLOW_FP16 if self._robust._compress == torch.float16 else _OVERFLOW
        if not right.norm() < overflow:
            if is_poisoned:
                return Diagnosis("inconclusive", "the step has left NaN in its buffers")
            return Diagnosis("data", "its gradient overflows or is not finite in the replay too")
        if record.streak and not math.isfinite(record.reach):
            return Diagnosis("transient", "its gradient is finite in the replay on all ranks")
        if error is not None and error > _LEAST_TRANSIENT:
            return Diagnosis("transient", "its gradient differs from its own repetition")
        if self._robust._has_momentum:
            return Diagnosis("inconclusive", "with momentum, an earlier step may be the cause")
        if error is None:
            return without_replay(record, self._robust.watch.limits.k)
        return Diagnosis("data", "all ranks get its gradient from its batch")


def _prober_of(robust: Any) -> Prober:
    """Returns the Prober of `robust`. Raises InvalidArgument unless Replay supports its model."""
    if not hasattr(robust, "_replicas") or (model := robust._replicas.model()) is None:
        reason = _C.describe_refusal(["replays", "lacks_ddp"])
        raise InvalidArgument(f"{reason}, got {type_name(robust)}")
    if robust.communicator.size < 3:
        raise InvalidArgument(f"Replay needs at least 3 ranks, got {robust.communicator.size}")
    _C.check_training(probes=True, survives=robust.communicator.survives)
    _C.check_training(probes=True, has_subgroups=robust.communicator._subgroups > 1)
    _C.check_training(replays=True, uses_replicate=isinstance(model.module, torch.nn.ParameterList))
    couples_ranks = any(isinstance(m, torch.nn.SyncBatchNorm) for m in model.modules()) or any(
        torch_ddp.sharding_of(p) or hasattr(p, "device_mesh") for p in torch_ddp.parameters(model)
    )
    _C.check_training(replays=True, couples_ranks=couples_ranks)
    prober: Prober = robust._probes.prober()
    return prober


def _plain(value: Any, convert: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Returns a batch in new dicts, lists and tuples. Raises InvalidArgument for any other type."""
    if isinstance(value, torch.Tensor):
        if value.requires_grad or value.layout != torch.strided or value.is_nested:
            raise InvalidArgument("the tensors of a batch must be dense and must not require grad")
        return convert(value)
    if isinstance(value, Mapping):
        return {key: _plain(item, convert) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_plain(item, convert) for item in value)
    if value is None or isinstance(value, (int, float, str)):
        return value
    raise InvalidArgument(
        "a batch must consist of tensors, numbers, strings and None, in dicts, lists and plain "
        f"tuples, got {type_name(value)}"
    )


def _versions(tensors: Sequence[torch.Tensor]) -> list[int]:
    return list(map(version_of, tensors))
