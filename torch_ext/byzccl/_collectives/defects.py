# SPDX-License-Identifier: MIT
"""Simulates a defective device, by damaging the results of torch's kernels in this process."""

from __future__ import annotations

from collections.abc import Sequence
from typing import SupportsFloat

import torch
from typing_extensions import Self

from byzccl import _C
from byzccl.errors import InvalidArgument

_PRODUCTS = tuple(_C.DefectiveKernels.default_operators())


class DefectiveKernels:
    """In its `with` block, some kernels of this process return wrong results. It is for drills.

        with byzccl.attack.DefectiveKernels(rate=0.1 if rank == 1 else 0):
            train()

    Like hardware, it knows nothing of the model, and strikes in every thread. `rate` may be changed
    at any time, and `strikes` counts the wrong results. It draws from no global generator.

    Raises InvalidArgument for an unknown kind or operator, and for a rate outside of [0, 1].

    Args:
        rate: the share of these kernels' calls that go wrong.
        operators: ATen's names, with the overload. The default is the matrix products.
        kind: "bit" flips the sign or one of the two highest mantissa bits in four consecutive
            elements, and "last-bit" the lowest bit. "stuck" always flips the sign of the same
            elements. "scale" makes the whole result 1 % too large.
        device: the type of device whose kernels go wrong.
        max_strikes: the defect ends after this many wrong results, like a transient fault.
    """

    def __init__(
        self,
        rate: float = 0.1,
        operators: Sequence[str] = _PRODUCTS,
        *,
        kind: str = "bit",
        device: str | torch.device = "cpu",
        seed: int = 0,
        max_strikes: int | None = None,
    ) -> None:
        names = [operators] if isinstance(operators, str) else list(map(str, operators))
        self._core = _C.DefectiveKernels(
            names, str(kind), torch.device(device), seed % 2**64, max_strikes
        )
        self.rate = rate

    @property
    def rate(self) -> float:
        """The share of these kernels' calls that go wrong."""
        return self._core.rate

    @rate.setter
    def rate(self, rate: float) -> None:
        if not isinstance(rate, SupportsFloat):
            raise InvalidArgument(f"rate must be a number from 0 to 1, got {rate!r}")
        self._core.rate = float(rate)

    @property
    def strikes(self) -> int:
        """The number of wrong results so far."""
        return self._core.strikes

    @strikes.setter
    def strikes(self, strikes: int) -> None:
        self._core.strikes = strikes

    def __enter__(self) -> Self:
        self._core.install()
        return self

    def __exit__(self, *_: object) -> None:
        self._core.uninstall()
