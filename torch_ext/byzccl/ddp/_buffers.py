# SPDX-License-Identifier: MIT
"""Synchronises a DDP's buffers by the median over all ranks instead of a broadcast from rank 0.

DDP broadcasts rank 0's buffers before a forward pass, which bypasses the rule: one NaN in a batch
on rank 0 permanently makes the running statistics of every replica NaN.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl._health.checksums import digests, values_of
from byzccl._messages import say, warn_in_python
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.ddp import named_buffers, register_buffer_hook
from byzccl._torch.modules import remove_forward_hooks
from byzccl._torch.tensors import copy_all, flatten, unflatten
from byzccl.communicator import Communicator
from byzccl.errors import InvalidArgument, TransportError
from byzccl.options import CommunicatorOptions, StepOptions, is_default
from byzccl.rule import core_rule


def _padding(communicator: Communicator) -> list[torch.Tensor]:
    """Returns a bucket of which every rank owns a shard, if integrity checks can evict ranks.

    Small buffers have one owner. As the only witness of a sender that corrupts all its vectors, it
    would be evicted with that sender.
    """
    options, n = communicator._options, communicator.size
    if not communicator.survives or options.integrity == "none" or options.algorithm != "sharded":
        return []
    tile = 1024 * ((n + 31) // 32)  # the smallest shard of rules::grid()
    return [torch.zeros(n * tile, dtype=torch.float16, device=communicator.device)]


_Pack = tuple[str, ...]
"""The names of buffers that are processed as one vector, because each operator is a launch."""

_PACK_ELEMENTS = 1 << 22
"""This bounds the temporary tensors. A larger buffer has a pack of its own."""


def _packs(buffers: dict[str, torch.Tensor]) -> list[_Pack]:
    packs: list[list[str]] = []
    newest: dict[object, tuple[list[str], int]] = {}
    for name, buffer in buffers.items():
        is_usual = type(buffer) is torch.Tensor and buffer.dtype in _PACKED
        kind = (buffer.dtype, buffer.device) if is_usual else name
        pack, room = newest.get(kind, ([], -1))
        if buffer.numel() > room:
            pack, room = [], _PACK_ELEMENTS
            packs.append(pack)
        pack.append(name)
        newest[kind] = pack, room - buffer.numel()
    return list(map(tuple, packs))


def _flat(pack: _Pack, tensors: dict[str, torch.Tensor]) -> torch.Tensor:
    return flatten([tensors[name] for name in pack])


def _copy(targets: list[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    if len(targets) > 1:
        copy_all(targets, sources)
    else:  # Its class or dtype may have no foreach operators.
        targets[0].copy_(sources[0])


class _Medians:
    """One exchange of a model's buffers: it sends them, takes the medians and copies them back.

    A signal handler may raise between any two lines here. If the exchange has not run by then, the
    other ranks have seen nothing of it. If it has, it is complete, and the next call copies it
    back.
    """

    def __init__(
        self, communicator: Communicator, buffers: dict[str, torch.Tensor], step: int
    ) -> None:
        self.step = step
        self._alike: defaultdict[torch.dtype, list[_Pack]] = defaultdict(list)
        self._sent: dict[_Pack, torch.Tensor] = {}
        for pack in _packs({name: each for name, each in buffers.items() if each.numel() > 0}):
            if (dtype := exchanged_dtype(buffers[pack[0]].dtype)) is not None:
                self._alike[dtype].append(pack)
                self._sent[pack] = to_exchange(_flat(pack, buffers), dtype).to(communicator.device)
        self._flats = [
            torch.cat([self._sent[pack] for pack in packs]) for packs in self._alike.values()
        ]
        self._exchange = _C.BlockingReduction(
            communicator._open(),
            core_rule("median"),
            _padding(communicator) + self._flats,
            _C.Ballot(exact=True),
        )
        self._values: dict[str, torch.Tensor] | None = None
        self._landed = False

    def is_done(self) -> bool:
        return self._exchange.is_done()

    def run(self) -> None:
        """Runs the exchange, unless it is done. No signal handler runs meanwhile."""
        self._exchange.run()

    def land(self, buffers: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Returns the agreed values, and copies them into `buffers` the first time.

        They are copied only once, because the forward pass may change the buffers afterwards.
        """
        if self._values is None:
            self._values = self._agreed(buffers)
        if not self._landed:
            for pack in self._sent:
                _copy([buffers[name] for name in pack], [self._values[name] for name in pack])
            self._landed = True
        return self._values

    def _agreed(self, buffers: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Returns the new value of each buffer. The buffers must be unchanged since sending."""
        values: dict[str, torch.Tensor] = {}
        for flat, packs in zip(self._flats, self._alike.values(), strict=True):
            medians = flat.split([self._sent[pack].numel() for pack in packs])
            for pack, median in zip(packs, medians, strict=True):
                own = _flat(pack, buffers)
                new = from_median(median.to(own.device), self._sent[pack].to(own.device), own)
                values.update(zip(pack, unflatten(new, [buffers[n] for n in pack]), strict=True))
        return values


_RUNNING_STATISTICS = ("running_mean", "running_var")
_AS_THEY_ARE = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
_INTEGERS = (torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)
_PACKED = frozenset(_AS_THEY_ARE + _INTEGERS)


def exchanged_dtype(dtype: torch.dtype) -> torch.dtype | None:
    """Returns the dtype in which values of `dtype` are sent, or None if they cannot be sent.

    Integers are sent as float64, which is exact up to 2^53. Masks can be large, and float16 is
    exact for their single bytes. Quantized dtypes and wide unsigned integers give None, because
    torch has no arithmetic for them.
    """
    if dtype in _AS_THEY_ARE:
        return dtype
    if dtype in _INTEGERS:
        return torch.float16 if dtype.itemsize == 1 else torch.float64
    if dtype.is_complex:
        return dtype.to_real()
    return torch.float32 if dtype.is_floating_point else None  # float8


def _largest(dtype: torch.dtype) -> tuple[float, float]:
    """Returns a dtype's largest finite value, which encodes infinity, and the value below it."""
    info = torch.finfo(dtype)
    return info.max, info.max - info.eps / (2 - info.eps) * info.max


def to_exchange(buffer: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Flattens `buffer` to a vector of `dtype` without infinities. Complex numbers become pairs.

    Infinities are encoded as finite values, because a rule treats them as broken like NaN, although
    all ranks may hold the same mask of -inf.
    """
    values = buffer.detach()
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    flat = values.to(dtype).reshape(-1)
    infinity, largest = _largest(dtype)
    return torch.where(flat.isinf(), flat.sign() * infinity, flat.clamp(-largest, largest))


def _integers(flat: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Rounds down to `dtype`, saturating at its maximum, which float64 may have rounded up."""
    whole = flat.floor().to(dtype)
    if dtype == torch.bool:
        return whole
    largest = torch.iinfo(dtype).max
    return torch.where(flat >= float(largest), torch.full_like(whole, largest), whole)


def _back(flat: torch.Tensor, buffer: torch.Tensor) -> torch.Tensor:
    """Converts `flat` back to the buffer's shape and dtype. Integers are rounded down."""
    if buffer.dtype in _INTEGERS:
        return _integers(flat, buffer.dtype).view(buffer.shape)
    infinity, _ = _largest(flat.dtype)
    flat = torch.where(flat.abs() >= infinity, flat.sign() * torch.inf, flat)
    if buffer.is_complex():
        pairs = flat.view(*buffer.shape, 2)
        return torch.view_as_complex(pairs).to(buffer.dtype)
    return flat.to(buffer.dtype).view(buffer.shape)


def from_median(median: torch.Tensor, sent: torch.Tensor, buffer: torch.Tensor) -> torch.Tensor:
    """Returns the new value of `buffer`, from the median and the vector that this rank sent.

    An element that equals the median is kept if the round trip would change it, as it does for the
    largest finite values and for integers beyond 2^53. Integers whose median is not finite are also
    kept.
    """
    values = _back(median, buffer)
    agreed = median == sent
    if buffer.is_complex():  # the round trip changes only the largest complex numbers
        return values
    agreed = agreed.view(buffer.shape)
    changed = _back(sent, buffer) != buffer
    keep = agreed & changed
    if buffer.dtype in _INTEGERS:
        keep |= ~median.isfinite().view(buffer.shape)
    return torch.where(keep, buffer, values)


class RobustBuffers:
    """The buffer hook of one DDP. A copy of the hook has no communicator, and does nothing."""

    def __init__(
        self,
        communicator: Communicator | None = None,
        hook: _C.ReducerHook | None = None,
        resets_all: bool = True,
    ) -> None:
        self._resets_all = resets_all
        self._communicator = communicator
        self._hook = hook
        self._medians: _Medians | None = None
        self._agreed: dict[str, torch.Tensor] = {}

    def __reduce__(self) -> tuple[type[RobustBuffers], tuple[()]]:
        return RobustBuffers, ()

    @outside_compiler
    def exchange(self, state: object, buffers: dict[str, torch.Tensor]) -> None:
        """Replaces `buffers` by their medians. DDP calls this where it would broadcast them.

        The exchange happens once per gradient reduction, even if DDP calls more often: this rank
        may repeat a forward pass that a signal handler interrupted, while the other ranks exchange
        only once.
        """
        communicator, hook = self._communicator, self._hook
        if communicator is None or hook is None:
            return
        buffers = {name: each.detach() for name, each in buffers.items()}
        step, medians = hook.begun, self._medians
        if medians is None or medians.step != step or not medians.is_done():
            medians = self._medians = _Medians(communicator, buffers, step)
        try:
            medians.run()
        except TransportError as error:
            communicator._fail(error)
            raise
        values = medians.land(buffers)
        if not self._resets_all:  # A forward pass may write -inf to any other buffer on purpose.
            values = {n: v for n, v in values.items() if n.endswith(_RUNNING_STATISTICS)}
        self._agreed = {n: v for n, v in values.items() if v.is_floating_point() or v.is_complex()}

    @outside_compiler
    def keep_finite(self, model: DistributedDataParallel, inputs: object, output: object) -> None:
        """A forward hook that resets non-finite buffer elements to their last agreed values.

        This rank's own batch may have caused them, and the reset lets the buffers be saved or
        evaluated at any time. Non-finite values that were agreed on, such as the -inf of a mask,
        stay.
        """
        # Use .data, because autograd may have saved a buffer and would reject a change.
        buffers = {
            name: each.data
            for name, each in model.module.named_buffers()
            if name in self._agreed and self._agreed[name].shape == each.shape
        }
        for pack in _packs(buffers):
            own, targets = _flat(pack, buffers), [buffers[name] for name in pack]
            finite = torch.where(own.isfinite(), own, _flat(pack, self._agreed))
            _copy(targets, unflatten(finite, targets))


def _is_ours(hook: object) -> bool:
    return isinstance(getattr(hook, "__self__", None), RobustBuffers)


def are_robust(model: DistributedDataParallel) -> bool:
    hook = getattr(model, "buffer_hook", None)
    return hook is not None and _is_ours(hook.buffer_comm_hook)


def check_buffers(model: DistributedDataParallel) -> None:
    """Raises InvalidArgument if the model's buffers cannot be exchanged."""
    hook = getattr(model, "buffer_hook", None)
    if hook is not None and not _is_ours(hook.buffer_comm_hook):
        raise InvalidArgument("the model has a buffer hook already; DDP takes one")
    for name, buffer in named_buffers(model).items():
        if buffer.layout != torch.strided or exchanged_dtype(buffer.dtype) is None:
            raise InvalidArgument(
                f"robust_buffers needs dense buffers of numbers or booleans, got {name} of "
                f"{buffer.dtype} and {buffer.layout}"
            )


def _are_broadcast(model: DistributedDataParallel) -> bool:
    """Returns whether DDP itself synchronises buffers, or will once a copy's hook is detached."""
    has_other_hook = hasattr(model, "buffer_hook") and not are_robust(model)
    return bool(model.broadcast_buffers and model.modules_buffers) and not has_other_hook


def _obstacle(model: DistributedDataParallel, options: CommunicatorOptions) -> str | None:
    """Returns why a job that works with DDP's broadcast could fail with the median."""
    if options.planned:
        return "a CUDA graph of a planned step could not capture their median"
    if model.process_group.size() > _C.most_vectors:
        return f"their median takes at most {_C.most_vectors} ranks"
    for name, buffer in named_buffers(model).items():
        if not _is_plain(buffer) or exchanged_dtype(buffer.dtype) is None:
            return f"the type of {name} has no median"
    return None


def _is_plain(buffer: torch.Tensor) -> bool:
    is_dense = buffer.layout == torch.strided and not buffer.is_nested and not buffer.is_meta
    return is_dense and type(buffer) in (torch.Tensor, torch.nn.Parameter)


def are_robust_by_default(
    model: DistributedDataParallel, options: CommunicatorOptions, step: StepOptions
) -> bool:
    """Returns whether the recipe replaces DDP's broadcast. Logs a warning if it should but cannot.

    Without a broadcast each rank keeps its own buffers, which no other rank can alter.
    """
    is_wanted = step.against == "attackers" and step.enforce and is_default(step.robust_buffers)
    if not is_wanted or not _are_broadcast(model):
        return False
    obstacle = _obstacle(model, options)
    if obstacle and model.process_group.rank() == 0:
        say("buffers-trusted", obstacle=obstacle)
    return obstacle is None


def attach(
    model: DistributedDataParallel,
    communicator: Communicator,
    hook: _C.ReducerHook,
    *,
    resets_all: bool,
) -> None:
    """Registers the hooks that exchange the model's buffers, regardless of broadcast_buffers.

    Without `resets_all`, only running statistics are kept finite between two exchanges.
    """
    ours = RobustBuffers(communicator, hook, resets_all)
    register_buffer_hook(model, ours.exchange)
    model.register_forward_hook(ours.keep_finite)
    model.broadcast_buffers = True  # DDP also checks this flag before it calls a buffer hook


def detach(model: DistributedDataParallel) -> None:
    """Removes the buffer hooks that a copied DDP has inherited from its original."""
    if are_robust(model):
        del model.buffer_hook
        remove_forward_hooks(model, _is_ours)


def warn_of_unreached(model: DistributedDataParallel, holders: list[torch.nn.Module]) -> None:
    """Logs a warning if `holders` have buffers outside of the DDP, as under replicate()."""
    inside = {id(buffer) for buffer in model.module.buffers()}
    outside = [name for h in holders for name, b in h.named_buffers() if id(b) not in inside]
    if outside:
        say("buffers-unguarded", example=outside[0])


class BroadcastWarning:
    """Warns once if a floating-point buffer that DDP broadcasts changes in a step.

    A constant, such as a mask or rotary frequencies, cannot pass on a bad batch. Version counters
    miss BatchNorm's updates and those through `.data`, so checksums are compared. They wait for the
    device, and are therefore taken only around steps 0, 32, 1,024 and so on.
    """

    _GROWTH = 32

    def __init__(self) -> None:
        self._due: int | None = 0
        self._before: dict[str, int] | None = None

    def before_forward(self, model: DistributedDataParallel, step: int) -> None:
        """`step` is the number of reductions so far."""
        if self._due is None or step < self._due or are_robust(model) or not _are_broadcast(model):
            return
        floating = {
            n: b for n, b in named_buffers(model).items() if _is_plain(b) and b.is_floating_point()
        }
        now = dict(zip(floating, digests([values_of(b) for b in floating.values()]), strict=True))
        if self._before is None:
            self._before, self._due = now, step + 1
            return
        changed = [name for name, digest in now.items() if self._before.get(name, digest) != digest]
        self._before, self._due = None, None if changed else self._GROWTH * max(1, step - 1)
        if changed:
            more = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
            warn_in_python(
                f"DDP broadcasts rank 0's buffers before a forward pass ({changed[0]}{more}), and "
                "no rule guards them: one NaN there reaches every replica. Call robustify with "
                "robust_buffers=True, or build DDP with broadcast_buffers=False",
                UserWarning,
                stacklevel=1,
            )
