# SPDX-License-Identifier: MIT
"""Compares the summaries of ranks that should have computed the same."""

from __future__ import annotations

import math
from typing import NamedTuple

import torch

from byzccl._monitor.probe.summary import SUMS

_SCATTER_MARGIN = 10
"""A rank stands out if it is this many times farther from the median than most ranks."""
_ROUNDING_MARGIN = 5
"""The tolerance is this many times the difference between two roundings of one gradient."""
_LEAST_ROUNDING = 1e-6
_LEAST_ROUNDING_IF_TUNED = 1e-4
"""With cudnn.benchmark each rank chooses its own algorithms, some of which are less precise."""
_LEAST_FORWARD_TOLERANCE = 5e-5
"""The second pass does not show how the forward pass rounds."""


class Deviation(NamedTuple):
    """How one rank differs from most. The rows are those of a Summary."""

    row: int
    """The first row that differs."""
    time: float
    """The place of that row in the pass."""
    error: float
    """The relative difference in that row."""
    is_rounding: bool
    """Whether other kernels can explain it."""
    is_clear: bool
    """Whether noise cannot explain it."""


class Comparison:
    """The results of m ranks in one pass."""

    def __init__(self, tables: torch.Tensor) -> None:
        """`tables` [m, rows, 1 + SUMS] are from Summary.table()."""
        ranks, rows, _ = tables.shape
        self._sums = sums = tables[..., 1:].double()
        self._times = tables[..., 0].median(0).values
        self._is_gradient = torch.arange(rows, device="cpu") < rows // 2
        is_finite = sums.isfinite().all(-1)
        self._is_usable = 2 * is_finite.sum(0) >= ranks
        self.median = sums.where(is_finite.unsqueeze(-1), math.nan).nanmedian(0).values
        """[rows, SUMS] It is NaN in rows that are not finite on most ranks."""
        self.median[~self._is_usable] = math.nan
        self._size: torch.Tensor = self.median.norm(dim=-1).nan_to_num()
        self._distance = self._distances(sums, self.median)
        self._scatter = self._distance.kthvalue(ranks // 2 + 1, 0).values
        self._stands_out = self._distance > _SCATTER_MARGIN * self._scatter
        self._is_live = self._is_gradient & (self._size > 0)

    def _distances(self, a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        distances: torch.Tensor = (a - b).norm(dim=-1)
        return distances.nan_to_num(math.inf, math.inf).where(self._is_usable, 0)

    def is_empty(self) -> bool:
        """Returns whether each gradient is zero or not finite on most ranks."""
        return not self._is_live.any()

    def is_exact(self) -> bool:
        """Returns whether most ranks have equal sums in each row."""
        return not self._scatter.any()

    def is_unanimous(self) -> bool:
        return not self._distance[:, self._is_gradient].any()

    def has_moved_to(self, other: Comparison) -> bool:
        """Returns whether most ranks share one forward pass here, and another one in `other`."""
        rows = ~self._is_gradient
        if self._scatter[rows].any() or other._scatter[rows].any():
            return False
        change = (self.median - other.median).norm(dim=-1).nan_to_num()
        return bool((change > _LEAST_FORWARD_TOLERANCE * self._size)[rows].any())

    def typical(self, relative: torch.Tensor) -> float:
        """Returns the median over the gradients of `relative` [rows]."""
        return float(relative[self._is_live].median())

    def tolerance(self, again: torch.Tensor, factor: float) -> torch.Tensor:
        """Returns the relative difference [rows] that noise or other kernels can cause.

        `again` are the tables of a repetition whose backward pass began with `factor` times the
        gradient. That changes every rounding in it, in whichever dtypes the model computes. So it
        also reveals gradients that consist only of rounding errors, as that of a bias before
        BatchNorm does.
        """
        sums = again[..., 1:].double()
        sums[:, self._is_gradient] /= factor
        change = self._distances(sums, self._sums).median(0).values / self._scale()
        is_tuned = torch.backends.cudnn.benchmark and torch.cuda.is_initialized()
        least = _LEAST_ROUNDING_IF_TUNED if is_tuned else _LEAST_ROUNDING
        # A tensor with few elements gives a poor estimate.
        margin = _ROUNDING_MARGIN * SUMS / self.median.count_nonzero(-1).clamp(min=1)
        tolerance = margin * change.clamp(min=max(least, self.typical(change)))
        return tolerance.where(self._is_gradient, tolerance.clamp(min=_LEAST_FORWARD_TOLERANCE))

    def _scale(self) -> torch.Tensor:
        return self._size.where(self._size > 0, self._size[self._is_live].median())

    def is_scattered(self, tolerance: torch.Tensor) -> bool:
        """Returns whether there is no majority whose gradients agree within the tolerance."""
        return bool((self._scatter > tolerance * self._scale())[self._is_gradient].any())

    def deviations(self, tolerance: torch.Tensor) -> dict[int, Deviation]:
        """Returns the deviation of each rank, by index, whose gradient stands out."""
        limit = torch.maximum(tolerance * self._scale(), _SCATTER_MARGIN * self._scatter)
        is_exact = self.is_exact()
        # Noise in the forward pass can flip a ReLU or an expert, and so has no bound.
        is_linear = not self._scatter[~self._is_gradient].any()
        found = {}
        for rank in self._stands_out[:, self._is_gradient].any(1).nonzero().flatten().tolist():
            distance = self._distance[rank]
            is_beyond = distance > limit
            row = self._first(self._stands_out[rank])
            # A rank keeps the kernels that it has tuned, so their rounding recurs in every pass.
            forward_rounds = not self._is_gradient[row] and not is_beyond[row]
            is_within = not is_beyond[self._is_gradient].any()
            is_rounding = forward_rounds or is_within
            if is_within and not is_exact and not (forward_rounds and is_linear):
                continue
            time = float(self._times[row])
            if not is_rounding:
                row = self._first(is_beyond)
                time = time if is_exact else float(self._times[row])
            is_far = bool((distance > _SCATTER_MARGIN * limit).any())
            error = float(distance[row] / self._scale()[row])
            found[rank] = Deviation(
                row, time, error, is_rounding, is_exact or (is_linear and is_far)
            )
        return found

    def stands_out(self, rank: int) -> bool:
        return bool(self._stands_out[rank].any())

    def _first(self, rows: torch.Tensor) -> int:
        """Returns the earliest of `rows` [rows] bool. Those that most ranks lack come last."""
        times = self._times.where(self._times > 0, self._times.max() + 1)
        return int(times.where(rows, math.inf).argmin())
