# SPDX-License-Identifier: MIT
"""The rules as a user would write them in PyTorch, to be fast on a GPU.

They take shortcuts: distances come from a matrix product, which loses digits, values that are not
finite are not handled, and the median of an even number of values is the lower one.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor

Distances = Callable[[Tensor], Tensor]


def from_gram(gram: Tensor) -> Tensor:
    return (gram.diagonal()[:, None] + gram.diagonal() - 2 * gram).clamp_(min=0)


def one_product(x: Tensor) -> Tensor:
    return from_gram((x @ x.T).float())


def split_product(x: Tensor) -> Tensor:
    """cuBLAS gives one product of long vectors only a few blocks."""
    parts = x.view(len(x), math.gcd(x.shape[1], 512), -1).transpose(0, 1)
    return from_gram((parts @ parts.mT).sum(0, dtype=torch.float32))


DISTANCES = one_product, split_product


def scores(d: Tensor, f: int) -> Tensor:
    return d.topk(max(2, len(d) - f - 1), largest=False).values.sum(1)


def mean_of(x: Tensor, rows: Tensor) -> Tensor:
    return x.new_zeros(len(x)).index_fill_(0, rows, 1 / len(rows)) @ x


def krum(x: Tensor, f: int, distances: Distances) -> Tensor:
    return x.index_select(0, scores(distances(x), f).argmin()[None])[0]


def multi_krum(x: Tensor, f: int, distances: Distances) -> Tensor:
    return mean_of(x, scores(distances(x), f).topk(len(x) - f - 2, largest=False).indices)


@cache
def subsets(n: int, size: int, device: torch.device) -> Tensor:
    return torch.tensor(list(itertools.combinations(range(n), size)), device=device)


def brute(x: Tensor, f: int, distances: Distances) -> Tensor:
    sets = subsets(len(x), len(x) - f, x.device)
    best = distances(x)[sets[:, :, None], sets[:, None]].amax((1, 2)).argmin()
    return mean_of(x, sets[best[None]][0])


def bulyan(x: Tensor, f: int, distances: Distances) -> Tensor:
    d, left = distances(x).cpu(), list(range(len(x)))
    y = x[[left.pop(scores(d[left][:, left], f).argmin()) for _ in range(len(x) - 2 * f)]]
    nearest = (y - y.median(0).values).abs().topk(len(x) - 4 * f, 0, largest=False, sorted=False)
    return y.gather(0, nearest.indices).mean(0)


def trimmed_mean(x: Tensor, f: int, _: Distances) -> Tensor:
    return x.sort(0).values[f : len(x) - f].mean(0)


def nnm(d: Tensor, f: int) -> Tensor:
    nearest = d.topk(len(d) - f, largest=False).indices
    return torch.zeros_like(d).scatter_(1, nearest, 1 / (len(d) - f))


def nnm_trimmed_mean(x: Tensor, f: int, distances: Distances) -> Tensor:
    return trimmed_mean(nnm(distances(x), f).to(x.dtype) @ x, f, distances)


def guarded_mean(x: Tensor, f: int, distances: Distances) -> Tensor:
    reach = distances(x).kthvalue(len(x) - f, 1).values
    kept = reach <= 9 * reach.kthvalue(len(x) - f).values
    return (kept / kept.sum()).to(x.dtype) @ x


def weiszfeld(d: Tensor) -> Tensor:
    weights = torch.full_like(d[0], 1 / len(d))
    for _ in range(32):
        pulls = d @ weights
        weights = (pulls - weights @ pulls / 2).clamp_(min=1e-30).rsqrt_()
        weights /= weights.sum()
    return weights


def geometric_median(x: Tensor, _: int, distances: Distances) -> Tensor:
    return weiszfeld(distances(x)).to(x.dtype) @ x


def against_attackers(x: Tensor, f: int, distances: Distances) -> Tensor:
    n, norms = len(x), torch.linalg.vector_norm(x, dim=1, dtype=torch.float32)
    limit = norms.kthvalue(n - 2 * f * (n - f) // n).values
    y = x * (limit / norms).clamp_(max=1).to(x.dtype)[:, None]
    mixes = nnm(d := distances(y), f)
    return (weiszfeld(from_gram(mixes @ d @ mixes.T / -2)) @ mixes).to(x.dtype) @ y


@dataclass(frozen=True)
class PlainRule:
    compute: Callable[[Tensor, int, Distances], Tensor]
    moves: Callable[[int, int], int]
    """For n and f, the vectors that any implementation must read or write."""
    least: Callable[[int], int] = lambda f: 2 * f + 1
    sorts: bool = False


RULES = {
    "mean": PlainRule(lambda x, *_: x.mean(0), lambda n, _: n + 1),
    "krum": PlainRule(krum, lambda n, _: n + 2, lambda f: 2 * f + 3),
    "multi_krum": PlainRule(multi_krum, lambda n, f: 2 * n - f - 1, lambda f: 2 * f + 3),
    "brute": PlainRule(brute, lambda n, f: 2 * n - f + 1),
    "bulyan": PlainRule(bulyan, lambda n, f: 2 * (n - f) + 1, lambda f: 4 * f + 3, sorts=True),
    "median": PlainRule(lambda x, *_: x.median(0).values, lambda n, _: n + 1, sorts=True),
    "trimmed_mean": PlainRule(trimmed_mean, lambda n, _: n + 1, sorts=True),
    "nnm+trimmed_mean": PlainRule(nnm_trimmed_mean, lambda n, _: 2 * n + 1, sorts=True),
    "guarded_mean": PlainRule(guarded_mean, lambda n, _: 2 * n + 1),
    "geometric_median": PlainRule(geometric_median, lambda n, _: 2 * n + 1),
    "arc+nnm+geometric_median": PlainRule(against_attackers, lambda n, _: 3 * n + 1),
}
