# SPDX-License-Identifier: MIT
"""Tells rounding from damage by a few numbers of each tensor, which a checksum cannot do."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from functools import cache

import torch

_CELLS, _COLUMNS = 8, 1021
"""A prime number of columns does not line up with the rows of a layer."""
_PIECE = 2**13 * _COLUMNS
"""A sum on the CPU converts its whole input first, so this bounds its memory."""
_TOLERANCES = {torch.float16: 2**-9, torch.bfloat16: 2**-7, torch.float32: 2**-18}
_TOLERANCES[torch.float64] = _TOLERANCES[torch.float32]  # The sums are in float32.


@cache
def _signs() -> torch.Tensor:
    signs = random.Random(0).choices((-1, 1), k=_COLUMNS)
    cells = torch.eye(_CELLS, dtype=torch.float64, device="cpu").repeat(_COLUMNS, 1)[:_COLUMNS]
    return cells * cells.new_tensor(signs)[:, None]


def _folded(flat: torch.Tensor) -> torch.Tensor:
    """Returns [2 + _COLUMNS] float32: the minimum, the maximum and the sums of the columns."""
    whole = len(flat) - len(flat) % _COLUMNS
    padding = flat.new_zeros(whole + _COLUMNS - len(flat))
    folded = torch.cat([torch.stack(flat.aminmax()), flat[whole:], padding]).float()
    for piece in flat[:whole].split(_PIECE) if whole else ():
        folded[2:].add_(piece.view(-1, _COLUMNS).sum(0, dtype=torch.float32))
    return folded


def sketches(tensors: Sequence[torch.Tensor]) -> list[list[float]]:
    """Returns a sketch of each nonempty tensor, which is empty unless the dtype is a usual float.

    It has the limits for rounding in all elements and in a few, and the signed sums of the cells.
    """
    found: list[list[float]] = [[] for _ in tensors]
    floats = {k: each for k, each in enumerate(tensors) if each.dtype in _TOLERANCES}
    for device in {each.device for each in floats.values()}:
        with torch.autocast(device.type, enabled=False):
            rows = {k: _folded(x.reshape(-1)) for k, x in floats.items() if x.device == device}
            table = torch.stack(list(rows.values())).cpu().double()
        sums = table[:, 2:]
        table = torch.cat([table[:, :2], sums.norm(dim=1, keepdim=True), sums @ _signs()], 1)
        for k, (low, high, norm, *cells) in zip(rows, table.tolist(), strict=True):
            limits = [_TOLERANCES[floats[k].dtype] * x for x in (norm, 2 * max(-low, high))]
            limits[1] += 2**-24 * norm  # The sum of a column has a rounding error of its own.
            found[k] = [float(f"{x:.2g}") for x in limits]
            found[k] += (float(f"{x:.9g}") for x in cells)
    return found


def is_rounding(own: Sequence[float], usual: Sequence[float]) -> bool:
    """A flipped bit vanishes in the norm of a large tensor, but it leaves most cells equal."""
    if not own or not usual or not all(map(math.isfinite, (*own, *usual))):
        return False
    errors = [a - b for a, b in zip(own[2:], usual[2:], strict=True) if a != b]
    return math.hypot(*errors) <= usual[0 if 2 * len(errors) > _CELLS else 1]
