# SPDX-License-Identifier: MIT
"""Simulates a defective link, by altering the data of this process's collectives."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from typing_extensions import Self

from byzccl import _C
from byzccl._base.arguments import integer_of
from byzccl._torch.collective_kernels import (
    OPERATORS,
    CollectiveCall,
    around_collectives,
    unobserved,
)
from byzccl.errors import InvalidArgument

_COLLECTIVES = (*OPERATORS, "byzccl")
_DEFAULT = tuple(name for name in _COLLECTIVES if name != "send")
_INPUT_KINDS = ("zeros", "tail", "exponent", "nan", "bit")
_KINDS = (*_INPUT_KINDS, "scale", "stale", "order", "nan_in_result", "bit_in_result")
_CAPTURED_BYTES = {"nan": 0xFF, "bit": 0x7B}
"""An element that consists of this byte is NaN, or huge, in every dtype."""
_entered: list[DefectiveCollectives] = []


class DefectiveCollectives:
    """In its `with` block, collectives of this process silently go wrong. It is for drills.

        with byzccl.attack.DefectiveCollectives(rate=0) as link:
            robust = byzccl.robustify(model)
            for step in range(steps):
                link.rate = 1 if rank == 1 and step >= 150 else 0
                train_step()

    It strikes floating-point tensors on any device, in every thread, and where the backend would,
    so no operator shows an error. It waits for each call whose result it alters. `rate` may be
    changed at any time, and `strikes` counts the altered calls and messages.

    byzccl's own reductions go wrong only if their communicator or robustified model is created in
    the block. On the CPU, the vectors in this rank's messages are altered. On CUDA, NCCL's sums of
    the algorithm "sketched" are altered. A CUDA graph can capture only the kinds with NaN or a bit:
    a sum that goes wrong during the capture gets a NaN or a huge element in every replay.

    Raises InvalidArgument for an unknown kind or collective, for a number that is out of range, and
    if blocks are nested.

    Args:
        rate: the share of the calls that go wrong.
        collectives: "all_reduce", "reduce_scatter", "all_gather", "broadcast" and "all_to_all" are
            torch's, with their list, coalesced and functional forms. "byzccl" means byzccl's own
            reductions. The default is all of these. "send" means torch's sends, also in batches,
            of which every kind alters what is sent.
        kind: three kinds alter what this rank sends. "zeros" clears it, "tail" clears its last 8
            elements, and "exponent" multiplies its largest element by 16. Three alter this rank's
            result. "scale" multiplies 512 elements by 0.75, "stale" replaces the first 120 bytes by
            the last, and "order" rotates the ranks' parts, which a reduce-scatter has in its input.
            "nan" replaces the middle element of what this rank sends by NaN, and "bit" flips the
            highest bit of its exponent. "nan_in_result" and "bit_in_result" do that to the result.
        min_elements: a call with fewer input elements never goes wrong.
        peer: if it is given, only groups that contain this global rank are affected, as they are by
            one bad link. A send is affected only if it goes to that rank.
    """

    def __init__(
        self,
        rate: float = 1,
        collectives: Sequence[str] = _DEFAULT,
        *,
        kind: str = "zeros",
        min_elements: int = 64,
        peer: int | None = None,
        seed: int = 0,
    ) -> None:
        if kind not in _KINDS:
            raise InvalidArgument(f"kind must be one of {', '.join(_KINDS)}, got {kind!r}")
        if not isinstance(rate, (int, float)) or not 0 <= rate <= 1:
            raise InvalidArgument(f"rate must be a number from 0 to 1, got {rate!r}")
        names = collectives if isinstance(collectives, (list, tuple, set)) else [collectives]
        if not names or any(name not in _COLLECTIVES for name in names):
            raise InvalidArgument(
                f"collectives must be some of {', '.join(_COLLECTIVES)}, got {collectives!r}"
            )
        if integer_of(min_elements, "min_elements") < 1:
            raise InvalidArgument(f"min_elements must be at least 1, got {min_elements}")
        if peer is not None and integer_of(peer, "peer") < 0:
            raise InvalidArgument(f"peer must be a global rank or None, got {peer}")
        self.rate, self.strikes = rate, 0
        self._collectives, self._kind = set(map(str, names)), kind
        self._min_elements, self._peer = min_elements, peer
        self._random = random.Random(seed)
        self._kernels = ExitStack()

    def __enter__(self) -> Self:
        if _entered:
            raise InvalidArgument("blocks of DefectiveCollectives cannot be nested")
        self._kernels.enter_context(around_collectives(self._collectives - {"byzccl"}, self._run))
        _entered.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        _entered.clear()
        self._kernels.close()

    def _goes_wrong(self, elements: int) -> bool:
        is_exposed = self in _entered and elements >= self._min_elements
        return is_exposed and self._random.random() < self.rate

    def _run(self, call: CollectiveCall) -> Any:
        if (
            not all(x.is_floating_point() and x.layout == torch.strided for x in call.inputs)
            or not self._goes_wrong(sum(x.numel() for x in call.inputs))
            or (self._peer is not None and self._peer not in call.ranks)
        ):
            return call.run()
        alter = partial(self._alter_tensors, call.group.size())
        rotates_input = (self._kind, call.collective) == ("order", "reduce_scatter")
        if self._kind in _INPUT_KINDS or rotates_input or call.collective == "send":
            return call.run_with_altered_inputs(alter)
        return call.run_with_altered_results(alter)

    def _alter_tensors(self, ranks: int, tensors: list[torch.Tensor]) -> None:
        flat = torch.cat([x.flatten() for x in tensors])
        self._alter(ranks, flat)
        for x, part in zip(tensors, flat.split([x.numel() for x in tensors]), strict=True):
            x.data.copy_(part.view(x.shape))

    def _alter_message(self, ranks: int, message: memoryview, dtype: str) -> None:
        with unobserved():
            self._alter(ranks, torch.frombuffer(message, dtype=getattr(torch, dtype)))

    def _alter(self, ranks: int, x: torch.Tensor) -> None:
        self.strikes += 1
        if self._kind == "zeros":
            x.zero_()
        elif self._kind == "tail":
            x[-8:].zero_()
        elif self._kind == "exponent":
            x[x.abs().argmax(0, keepdim=True)] *= 16
        elif self._kind.startswith("nan"):
            x[len(x) // 2] = torch.nan
        elif self._kind.startswith("bit"):
            x.view(torch.uint8)[(len(x) // 2 + 1) * x.itemsize - 1] ^= 0x40
        elif self._kind == "scale":
            x[len(x) // 8 :][:512].mul_(0.75)
        elif self._kind == "stale":
            line = min(120 // x.itemsize, len(x) // 2)
            x[:line] = x[len(x) - line :]
        else:
            x.copy_(x.roll(len(x) // ranks))

    def _add_to(self, wire: _C.Wire, global_ranks: list[int]) -> None:
        if "byzccl" in self._collectives and self._peer in (None, *global_ranks):
            alter = partial(self._alter_message, len(global_ranks))
            captured = _CAPTURED_BYTES.get(self._kind.partition("_")[0])
            wire.set_defect(self._goes_wrong, alter, self._kind not in _INPUT_KINDS, captured)


def add_defect(wire: _C.Wire, global_ranks: list[int]) -> None:
    """Gives a new communicator of these ranks the defect of the enclosing block, if any."""
    for defect in _entered:
        defect._add_to(wire, global_ranks)
