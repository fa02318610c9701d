# SPDX-License-Identifier: MIT
"""Simulates a defective device, by damaging the results of torch's kernels in this process."""

from __future__ import annotations

import random
import warnings
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from typing_extensions import Self

from byzccl.errors import InvalidArgument

_PRODUCTS = ("mm", "mm.out", "addmm", "addmm.out", "bmm", "bmm.out")
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
_KINDS = ("bit", "last-bit", "stuck", "scale")
_RUN = 4


class DefectiveKernels:
    """In its `with` block, some kernels of this process return wrong results. It is for drills.

        with byzccl.attack.DefectiveKernels(rate=0.1 if rank == 1 else 0):
            train()

    Like hardware, it knows nothing of the model, and strikes in every thread. `rate` may be changed
    at any time, and `strikes` counts the wrong results. It draws from no global generator.

    Raises InvalidArgument for an unknown kind or operator, and for a rate outside of [0, 1].

    Args:
        rate: the share of these kernels' calls that go wrong.
        operators: ATen's names, with the overload. The default is the matrix products. One that
            gets a Python number in place of its second tensor, as `mul.Tensor` can, then raises.
        kind: "bit" flips the sign or one of the two highest mantissa bits in four consecutive
            elements, and "last-bit" the lowest bit. "stuck" always flips the sign of the same
            elements. "scale" makes the whole result 1 % too large.
        device: the type of device whose kernels go wrong.
    """

    def __init__(
        self,
        rate: float = 0.1,
        operators: Sequence[str] = _PRODUCTS,
        *,
        kind: str = "bit",
        device: str | torch.device = "cpu",
        seed: int = 0,
    ) -> None:
        if kind not in _KINDS:
            raise InvalidArgument(f"kind must be one of {', '.join(_KINDS)}, got {kind!r}")
        if not isinstance(rate, (int, float)) or not 0 <= rate <= 1:
            raise InvalidArgument(f"rate must be a number from 0 to 1, got {rate!r}")
        self._operators = [operators] if isinstance(operators, str) else list(operators)
        for name in self._operators:
            base, _, overload = str(name).partition(".")
            if not hasattr(getattr(torch.ops.aten, base, None), overload or "default"):
                raise InvalidArgument(f"ATen has no operator {name!r}")
        self.rate, self.strikes = rate, 0
        self._kind, self._key = kind, torch.device(device).type.upper()
        self._random = random.Random(seed)
        self._library: torch.library.Library | None = None

    def __enter__(self) -> Self:
        self._library = torch.library.Library("aten", "IMPL")
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Torch warns that a kernel is overridden.
            for name in self._operators:
                run = partial(self._run, torch.library.get_kernel(f"aten::{name}", self._key))
                self._library.impl(name, run, self._key, with_keyset=True)
        return self

    def __exit__(self, *_: object) -> None:
        self._library = None  # Torch removes a library's kernels with it.

    def _run(self, kernel: Any, keys: Any, /, *args: Any, **keywords: Any) -> Any:
        if isinstance(args[0], (int, float)):  # Torch casts the 2 in `x * 2`, and has unwrapped it.
            dtype = torch.float64 if isinstance(args[0], float) else None
            return kernel.call_boxed(
                keys, torch.tensor(args[0], dtype=dtype), *args[1:], **keywords
            )
        result = kernel.call_boxed(keys, *args, **keywords)
        if self._random.random() < self.rate:
            # A foreach or fused operator returns nothing, and updates its first list.
            written = args[0] if result is None else result
            for x in written if isinstance(written, (list, tuple)) else [written]:
                if x is not None and x.is_floating_point() and x.itemsize > 1 and x.numel():
                    self._damage(x.data)
                    break
        return result

    def _damage(self, x: torch.Tensor) -> None:
        self.strikes += 1
        if self._kind == "scale":
            x.mul_(1.01)
            return
        chance = random.Random(0) if self._kind == "stuck" else self._random
        line = torch.atleast_1d(x)[tuple(chance.randrange(size) for size in x.shape[:-1])]
        first = chance.randrange(max(1, len(line) - _RUN + 1))
        sign, mantissa = -(1 << 8 * x.itemsize - 1), round(1 / torch.finfo(x.dtype).eps)
        masks = {"bit": [sign, mantissa // 2, mantissa // 4], "last-bit": [1], "stuck": [sign]}
        bits = line[first : first + _RUN].view(_INTEGERS[x.itemsize])
        bits ^= chance.choice(masks[self._kind])
