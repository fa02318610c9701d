# SPDX-License-Identifier: MIT
"""Tells unusual data from faulty hardware: three ranks compute the same gradient again."""

from __future__ import annotations

import logging
import math
import os
import random
import sys
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.utils import _to_kwargs
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl._compiler import outside_compiler
from byzccl._inputs.arguments import integer_of, type_name
from byzccl._inputs.input_limits import MIB
from byzccl._inputs.user_input import error_line, user_path
from byzccl._training import capture
from byzccl._watch.tensor_tree import TensorTree
from byzccl.errors import Error, InvalidArgument

_logger = logging.getLogger("byzccl")

_SKETCH = 1021
"""The number of sums in a fingerprint. It is prime, so that no sum follows a column of a layer."""
_MARGIN = 10
"""The tolerance is this many times the measured difference between repetitions on one device."""
_MOST_TOLERANCE = 0.25
"""If the tolerance is larger, agreement within it says nothing."""
_ROUNDING = 2.0**-24
"""Results with different bits count as at least this different."""
_OVERFLOW, _OVERFLOW_FP16 = 1e18, 6e4
"""A gradient with a smaller norm overflows neither in a distance nor, for the second, when it is
compressed to float16."""


@dataclass(frozen=True)
class Verdict:
    """The outcome of a replay for one rank. It is the same on all ranks."""

    step: int
    rank: int
    """The rank in the process group."""
    host: str
    gpu: str
    """The GPU's UUID, as `nvidia-smi -L` lists it; empty on the CPU."""
    outcome: str
    """One of "data", "transient", "device", "healthy" (a scheduled replay found no fault) and
    "inconclusive"."""
    reason: str
    """The evidence, as written in the log."""


class _Pass(NamedTuple):
    """The inputs of one forward and backward pass."""

    batch: TensorTree
    versions: list[int]
    """The version counters of the batch's tensors, which an operation in place increments."""
    random_state: list[Any]
    buffers: dict[str, torch.Tensor]
    """The buffers before the forward pass; empty if the step is not recorded."""


class Replay:
    """Runs the backward passes of a robustified DDP, and finds out why a rank became a suspect.

        replay = byzccl.Replay(robust, lambda batch: loss_fn(ddp(batch["x"]), batch["y"]))
        for batch in loader:
            optimizer.zero_grad()
            replay.backward(batch)
            optimizer.step()

    In the step in which a rank becomes a suspect, it and two other ranks compute its gradient
    again, from its batch, buffers and random state (of torch, `random` and `numpy.random`). Their
    own gradients, buffers and random state stay unchanged. docs/guide/suspects.md describes the
    verdicts. They go to the log, to `RankRecord.verdict` and to `on_verdict`.

    Create it on every rank with the same settings; that is a collective operation.

    Args:
        robust: what byzccl.ddp.robustify returned.
        loss: returns the scalar loss of a batch. Apart from the model and the random state, the
            result must depend only on the batch. It must not communicate or use reentrant
            checkpointing. Put autocast and loss scaling inside it.
        every: also replays the batch of one rank in turn, once in this many steps; 0 for never.
        on_verdict: called on every rank with each Verdict.
        exclude_file: a file to which rank 0 adds the host of each faulty device, one per line.
        max_bytes: the limit for the batches and buffers of one step, which are broadcast in the
            model's process group. A larger step gets the verdict "inconclusive".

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
        max_bytes: int = 256 * MIB,
    ) -> None:
        self._robust, self._model = robust, _model_of(robust)
        if not callable(loss):
            raise InvalidArgument(f"loss must be callable, got {type_name(loss)}")
        if on_verdict is not None and not callable(on_verdict):
            raise InvalidArgument(f"on_verdict must be callable, got {type_name(on_verdict)}")
        if exclude_file is not None and not isinstance(exclude_file, (str, os.PathLike)):
            raise InvalidArgument(f"exclude_file must be a path, got {type_name(exclude_file)}")
        self._every = integer_of(every, "every")
        self._max_bytes = integer_of(max_bytes, "max_bytes")
        if self._every < 0 or self._max_bytes < 0:
            raise InvalidArgument(
                f"every and max_bytes must not be negative, got {every} and {max_bytes}"
            )
        self._loss, self._on_verdict = loss, on_verdict
        self._exclude_file = None if exclude_file is None else user_path(exclude_file).absolute()
        self._rank, self._device = robust.communicator.rank, robust.communicator.device
        self._passes: list[_Pass] = []
        self._first: torch.Tensor | None = None
        """The fingerprint of this step's own gradient, if the step is recorded."""
        self._tolerance = 0.0
        self._faulty: set[int] = set()
        own = [zlib.crc32(_device_kind(self._device).encode()), self._every, self._max_bytes]
        table = self._gather(torch.tensor(own)).tolist()
        if any(row[1:] != own[1:] for row in table):
            raise InvalidArgument("every and max_bytes must be the same on all ranks")
        self._kinds = [row[0] for row in table]

    def backward(self, batch: Any) -> torch.Tensor:
        """Runs `loss(batch).backward()`, then the replays that are due. Returns the detached loss.

        Call it on every rank, for every backward pass: also for those under `no_sync()`. `batch`
        consists of dense tensors, numbers, strings and None, in dicts, lists and tuples. `loss`
        gets every mapping as a new dict, and may get copies of the tensors. On a CUDA device the
        call waits for the step's report.

        Raises InvalidArgument for any other batch, and for a model that was in a Join context.
        """
        if self._model._join_config.enable:
            raise InvalidArgument(
                "Replay needs all ranks in every step, so it cannot run in a Join"
            )
        if capture.is_capturing(self._device):
            raise capture.needs_host("byzccl.Replay")
        step, n = self._robust._hook.begun, len(self._kinds)
        is_turn = self._every > 0 and (step + 1) % self._every == 0
        scheduled = step // self._every % n if is_turn else None
        if not self._passes:
            # A fingerprint costs two passes over the gradient, so most steps do without.
            records = scheduled == self._rank or self._robust.watch._may_become_suspect()
            self._first = _empty_fingerprint(self._device) if records else None
        try:
            loss = self._run(batch)
        except BaseException:
            self._passes = []
            raise
        if self._robust._hook.begun == step:  # under no_sync()
            return loss
        passes, self._passes = self._passes, []
        suspects = self._robust.watch._new_suspects()
        for rank in suspects:
            self._publish(step, self._examine(rank, passes, "data"))
        if scheduled is not None and scheduled not in suspects:
            self._publish(step, self._examine(scheduled, passes, "healthy"))
        return loss

    def _run(self, batch: object) -> torch.Tensor:
        """Runs the real pass, and keeps what a replay needs."""
        tree, buffers = TensorTree.of(batch), dict[str, torch.Tensor]()
        # The containers have the same types in every step. A loss that needs the original ones thus
        # fails at once on all ranks, rather than on one rank in its first recorded step.
        batch = tree.value()
        with ExitStack() as stack:
            if self._first is not None:
                batch, tree = tree.copy(), TensorTree.of(tree.copy())
                for index, parameter in enumerate(self._parameters()):
                    hook = parameter.register_hook(partial(_add_gradient, self._first, index))
                    stack.callback(hook.remove)
                prepare = partial(_prepare_and_copy_buffers, self._model._pre_forward)
                recording = {"_pre_forward": partial(prepare, self._model.module, buffers)}
                stack.enter_context(_replaced(vars(self._model), recording))
            self._passes.append(_Pass(tree, _versions(tree), _random_state(self._device), buffers))
            loss = self._loss(batch)
            loss.backward()
        return loss.detach()

    def _examine(self, rank: int, passes: list[_Pass], agreed: str) -> dict[int, tuple[str, str]]:
        """Replays a rank's step. Returns the outcome and reason for it, and for a faulty witness.

        All ranks decide from the same gathered fingerprints, so they make the same collectives.
        """
        n, avoided = len(self._kinds), self._faulty | set(self._robust.watch._suspect_ranks())
        others = [
            r % n for r in range(rank + 1, rank + n) if self._kinds[r % n] == self._kinds[rank]
        ]
        ranks = [rank, *sorted(others, key=lambda other: other in avoided)[:2]]
        if len(ranks) < 3:
            return {rank: ("inconclusive", "no two other ranks have its kind of device")}
        message = self._broadcast(rank, passes)
        if isinstance(message, str):
            return {rank: ("inconclusive", f"its batch cannot be sent: {message}")}
        missing = torch.zeros_like(_empty_fingerprint(self._device))
        first = self._gather(missing if self._first is None else self._first)[rank]
        results: dict[int, list[torch.Tensor]] = {r: [] for r in ranks}
        overflow = _OVERFLOW_FP16 if self._robust._compress == torch.float16 else _OVERFLOW
        judge = partial(_judge, first, results, agreed=agreed, overflow=overflow)
        for _ in range(2):
            own = missing
            if self._rank in ranks:
                try:
                    own = self._recompute(TensorTree.from_bytes(message))
                except Exception:  # The other ranks are waiting, and the step itself is complete.
                    _logger.exception("rank %d could not replay a batch", self._rank)
            table = self._gather(own)
            if failed := [r for r in ranks if not table[r, 0]]:
                return {
                    rank: ("inconclusive", f"the replay failed on rank {failed[0]}; see its log")
                }
            for r in ranks:
                results[r].append(table[r])
            if first[0] and all(_difference(first, table[r]) == 0 for r in ranks):
                return judge(0.0)
        # The median keeps one faulty device from raising the tolerance. The largest value so far is
        # used, because nondeterministic kernels may repeat their bits by chance.
        tolerance = _MARGIN * median(_difference(*twice) for twice in results.values())
        if tolerance > _MOST_TOLERANCE:
            return {rank: ("inconclusive", "the loss function does not repeat its result")}
        self._tolerance = max(self._tolerance, tolerance)
        return judge(self._tolerance)

    def _broadcast(self, rank: int, passes: list[_Pass]) -> torch.Tensor | str:
        """Returns the passes of `rank` as bytes, or the reason why it cannot send them."""
        message, failed = torch.empty(0), False
        if rank == self._rank:
            try:
                if any(_versions(one.batch) != one.versions for one in passes):
                    raise InvalidArgument("it was changed in place")
                current = {name: b.detach() for name, b in self._model.module.named_buffers()}
                inputs = [(p.batch.copy(), p.random_state, p.buffers or current) for p in passes]
                message = TensorTree.of(inputs).to_bytes(self._device, self._max_bytes)
            except Exception as error:  # The other ranks are waiting.
                message = torch.tensor(list(error_line(error).encode()), dtype=torch.uint8)
                failed = True
        size, failed = self._gather(torch.tensor([len(message), failed]))[rank].tolist()
        if not 0 <= size <= max(self._max_bytes, MIB):
            raise Error(f"rank {rank} has announced a batch of {size:,} bytes, above max_bytes")
        if rank != self._rank:
            message = torch.empty(size, dtype=torch.uint8, device=self._device)
        message, group = message.to(self._device), self._model.process_group
        dist.broadcast(message, dist.get_global_rank(group, rank), group)
        return bytes(message.tolist()).decode(errors="replace") if failed else message

    def _recompute(self, passes: TensorTree) -> torch.Tensor:
        """Returns the fingerprint of the passes' gradients, without any effect on training."""
        model, parameters = self._model, self._parameters()
        fingerprint = _empty_fingerprint(self._device)
        # DDP must neither broadcast buffers nor expect gradients.
        local = {"_pre_forward": partial(_move_inputs, model), "_post_forward": lambda out: out}
        for batch, random_state, buffers in passes.copy():
            with ExitStack() as stack:
                stack.enter_context(_replaced(vars(model), local))
                stand_ins = {id(b): buffers[name] for name, b in model.module.named_buffers()}
                for module in model.module.modules():
                    own = {name: stand_ins.get(id(b)) for name, b in module._buffers.items()}
                    stack.enter_context(_replaced(module._buffers, own))
                stack.callback(_set_random_state, self._device, _random_state(self._device))
                _set_random_state(self._device, random_state)
                gradients = torch.autograd.grad(self._loss(batch), parameters, allow_unused=True)
            for index, gradient in enumerate(gradients):
                _add_gradient(fingerprint, index, gradient)
        return fingerprint

    def _publish(self, step: int, outcomes: Mapping[int, tuple[str, str]]) -> None:
        for rank, (outcome, reason) in outcomes.items():
            machine = self._robust.communicator.machines[rank]
            verdict = Verdict(step, rank, machine.host, machine.gpu, outcome, reason)
            said = f'the verdict on rank {rank} ({machine}) is "{outcome}": {reason}'
            self._robust.watch._note_verdict(said, asdict(verdict))
            if self._rank == 0:
                level = logging.INFO if outcome == "healthy" else logging.WARNING
                _logger.log(level, "step %d: %s", step, said)
            if outcome == "device":
                self._faulty.add(rank)
                self._exclude(machine.host)
            if self._on_verdict:
                self._on_verdict(verdict)

    def _exclude(self, host: str) -> None:
        if self._exclude_file is None or self._rank != 0:
            return
        try:
            with self._exclude_file.open("a+", encoding="utf-8", errors="replace") as file:
                file.seek(0)
                text = file.read()
                if host not in text.split():
                    file.write(f"{host}\n" if text[-1:] in ("", "\n") else f"\n{host}\n")
        except OSError as error:  # A full disk must not end the training.
            _logger.warning("%s could not be added to %s: %s", host, self._exclude_file, error)

    def _parameters(self) -> list[torch.Tensor]:
        return [p for p in self._model._module_parameters if p.requires_grad]

    def _gather(self, own: torch.Tensor) -> torch.Tensor:
        """Returns `own` [k] of all ranks, as [n, k] on the CPU."""
        own, group = own.to(self._device), self._model.process_group
        rows = [torch.empty_like(own) for _ in range(group.size())]
        dist.all_gather(rows, own, group)
        return torch.stack(rows).cpu()


def _model_of(robust: Any) -> DistributedDataParallel:
    """Returns the DDP of `robust`. Raises InvalidArgument unless one rank can run it alone."""
    reference = getattr(getattr(robust, "_replicas", None), "model", None)
    model = reference() if isinstance(reference, weakref.ref) else None
    if not isinstance(model, DistributedDataParallel):
        raise InvalidArgument(
            f"robust must come from byzccl.ddp.robustify, got {type_name(robust)}"
        )
    if robust.communicator.size < 3:
        raise InvalidArgument(f"Replay needs at least 3 ranks, got {robust.communicator.size}")
    if robust.communicator.survives:
        raise InvalidArgument("Replay needs all ranks, so it cannot be used with survive=True")
    if isinstance(model.module, torch.nn.ParameterList):
        raise InvalidArgument("Replay cannot reach the buffers of a model under replicate()")
    if any(isinstance(module, torch.nn.SyncBatchNorm) for module in model.modules()) or any(
        hasattr(p, "_st_info") or hasattr(p, "device_mesh") for p in model._module_parameters
    ):
        raise InvalidArgument(
            "one rank cannot replay a model with SyncBatchNorm or tensor parallelism alone"
        )
    return model


def _device_kind(device: torch.device) -> str:
    """Describes what decides how kernels round. Only ranks of one kind can be compared."""
    if device.type == "cuda":
        return f"{torch.__version__} {torch.cuda.get_device_name(device)}"
    return (
        f"{torch.__version__} {torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()}"
    )


def _judge(
    first: torch.Tensor,
    results: Mapping[int, Sequence[torch.Tensor]],
    tolerance: float,
    *,
    agreed: str,
    overflow: float,
) -> dict[int, tuple[str, str]]:
    """Compares the replays of three ranks, of which the first one owns the batch and `first`.

    `agreed` is the owner's outcome if no result differs. A gradient whose norm reaches `overflow`
    may count as not finite in a reduction.
    """
    owner, *witnesses = results

    def apart(a: int, b: int) -> float:
        return min(_difference(x, y) for x in results[a] for y in results[b])

    pairs = [(a, b) for a in results for b in results if a < b and apart(a, b) <= tolerance]
    if not pairs:
        return {
            owner: ("inconclusive", f"it and ranks {_both(witnesses)} all get different results")
        }
    a, b = pairs[0]
    right = min(results[a], key=lambda x: min(_difference(x, y) for y in results[b]))
    how = f"within {tolerance:.1g}" if tolerance else "bit for bit"
    outcomes = {owner: (agreed, f"its result was reproduced {how}")}
    if not first[0] or not right.isfinite().all():
        outcomes[owner] = agreed, "its gradient overflows or is not finite in the replay too"
    for rank, own in results.items():
        errors = [_difference(result, right) for result in own]
        if not any(rank in pair for pair in pairs):
            others = _both([other for other in results if other != rank])
            outcomes[rank] = "device", f"{_differs(min(errors))} that of ranks {others} each time"
            continue
        if rank == owner and first[0]:
            errors.append(_difference(first, right))
        # A step that is not recorded makes a suspect only if its gradient is not finite.
        elif rank == owner and right[2:].norm() < overflow:
            errors.append(math.inf)
        if max(errors) > tolerance:
            outcomes[rank] = "transient", f"{_differs(max(errors))} its own repetition"
    return outcomes


def _both(ranks: Sequence[int]) -> str:
    return " and ".join(map(str, sorted(ranks)))


def _differs(error: float) -> str:
    return f"its result differs {f'by {error:.1g}' if math.isfinite(error) else 'entirely'} from"


def _empty_fingerprint(device: torch.device) -> torch.Tensor:
    """Returns [2 + _SKETCH] float64: 1 (or 0 for a missing one), a checksum, and the sketch."""
    fingerprint = torch.zeros(2 + _SKETCH, dtype=torch.float64, device=device)
    fingerprint[0] = 1
    return fingerprint


@outside_compiler
def _add_gradient(fingerprint: torch.Tensor, index: int, gradient: torch.Tensor | None) -> None:
    """Adds one parameter's gradient. The order of the calls does not affect the checksum."""
    if gradient is None:
        return
    flat = gradient.detach().contiguous().view(-1)
    checksum = int(fingerprint[1]) + (2 * index + 1) * int(_C.digests([flat]))
    fingerprint[1] = checksum % 2**53
    whole = len(flat) - len(flat) % _SKETCH
    dtype = torch.promote_types(flat.dtype, torch.float32)
    sums = flat[:whole].view(-1, _SKETCH).sum(0, dtype=dtype)
    sums[: len(flat) - whole] += flat[whole:]
    fingerprint[2:] += sums.roll(index)


def _difference(a: torch.Tensor, b: torch.Tensor) -> float:
    """Estimates the relative distance of two gradients from their fingerprints.

    It is 0 only if their bits are equal or neither is finite.
    """
    norms = [float(fingerprint[2:].norm()) for fingerprint in (a, b)]
    if a[1] == b[1] or not any(map(math.isfinite, norms)):
        return 0.0
    if not all(map(math.isfinite, norms)):
        return math.inf
    return max(float((a[2:] - b[2:]).norm()) / (max(norms) or 1.0), _ROUNDING)


@contextmanager
def _replaced(entries: dict[str, Any], replacements: Mapping[str, Any]) -> Iterator[None]:
    originals = {name: entries[name] for name in replacements if name in entries}
    try:
        entries.update(replacements)
        yield
    finally:
        entries.update(originals)
        for name in replacements.keys() - originals.keys():
            del entries[name]


@outside_compiler
def _prepare_and_copy_buffers(
    prepare: Callable[..., object],
    module: torch.nn.Module,
    buffers: dict[str, torch.Tensor],
    /,
    *inputs: object,
    **keywords: object,
) -> object:
    prepared = prepare(*inputs, **keywords)  # It may broadcast the buffers.
    if not buffers:
        buffers.update((name, b.detach().clone()) for name, b in module.named_buffers())
    return prepared


@outside_compiler
def _move_inputs(model: DistributedDataParallel, /, *inputs: object, **keywords: object) -> object:
    """The part of DDP's preparation for a forward pass that does not communicate."""
    if not model.device_ids:
        return inputs, keywords
    device = torch.device(model.device_type, model.device_ids[0])
    moved, moved_keywords = _to_kwargs(inputs, keywords, device, False)
    return moved[0], moved_keywords[0]


def _versions(tree: TensorTree) -> list[int]:
    return [0 if tensor.is_inference() else tensor._version for tensor in tree.tensors]


def _random_state(device: torch.device) -> list[Any]:
    of_numpy = None
    if numpy := sys.modules.get("numpy"):
        name, keys, *rest = numpy.random.get_state()
        of_numpy = (name, keys.tolist(), *rest)
    of_device = torch.cuda.get_rng_state(device) if device.type == "cuda" else None
    return [torch.get_rng_state(), of_device, random.getstate(), of_numpy]


def _set_random_state(device: torch.device, state: list[Any]) -> None:
    of_cpu, of_device, of_python, of_numpy = state
    torch.set_rng_state(of_cpu)
    if of_device is not None:
        torch.cuda.set_rng_state(of_device, device)
    random.setstate(of_python)
    if of_numpy is not None:
        sys.modules["numpy"].random.set_state(of_numpy)
