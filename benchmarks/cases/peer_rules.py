# SPDX-License-Identifier: MIT
"""Maps each byzccl rule to its counterparts in other libraries.

The libraries' results may differ in detail, from each other and from the definitions in
docs/rules.md. The workload is the same: the same rule, f and vectors, in float32.
"""

from __future__ import annotations

import importlib.util
import math
import random
import sys
import types
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch

Call = Callable[[torch.Tensor], object]


@dataclass(frozen=True)
class PeerRule:
    """One rule of a peer: `call` takes the vectors [n, d] and may ignore that rows are views."""

    rule: str
    """The corresponding byzccl rule, with its parameters."""
    peer: str
    name: str
    call: Call
    part: str = ""
    """The part of the rule that the peer computes; empty if it computes all of it."""


def import_without_top(package: str) -> None:
    """Makes the submodules of `package` importable without running its __init__.py."""
    spec = importlib.util.find_spec(package)
    if spec is None or spec.submodule_search_locations is None:
        raise ImportError(f"{package} is not installed")
    module = types.ModuleType(package)
    module.__path__ = list(spec.submodule_search_locations)
    sys.modules[package] = module


def byzfl_rules(n: int, d: int, f: int) -> Iterator[PeerRule]:
    # ByzFL's __init__.py imports torchvision and seaborn, which the rules do not need.
    import_without_top("byzfl")
    from byzfl.aggregators import aggregators as rules
    from byzfl.aggregators import preaggregators as steps

    tau = float(round(math.sqrt(d)))

    def rule(text: str, peer: Call) -> PeerRule:
        return PeerRule(text, "ByzFL", type(peer).__name__, peer)

    def then_mean(text: str, step: Call) -> PeerRule:
        mean = rules.Average()
        return PeerRule(text, "ByzFL", f"{type(step).__name__}, Average", lambda x: mean(step(x)))

    def clipped(x: torch.Tensor) -> object:
        """Each call uses a new object, because the object keeps its last output."""
        return rules.CenteredClipping(L=1, tau=tau)(x)

    yield rule("mean", rules.Average())
    yield rule(f"krum(f={f})", rules.Krum(f=f))
    yield rule(f"multi_krum(f={f},m={n - f})", rules.MultiKrum(f=f))
    yield rule(f"mda(f={f})", rules.MDA(f=f))
    yield rule(f"geometric_median(f={f},iterations=3)", rules.GeometricMedian(nu=0.1, T=3))
    yield rule(f"monna(f={f})", rules.MoNNA(f=f, idx=0))
    yield rule(f"caf(f={f})", rules.CAF(f=f))
    yield PeerRule(f"centered_clipping(tau={tau:g},f={f})", "ByzFL", "CenteredClipping", clipped)
    yield rule(f"median(f={f})", rules.Median())
    yield rule(f"trimmed_mean(f={f})", rules.TrMean(f=f))
    yield rule(f"meamed(f={f})", rules.Meamed(f=f))
    yield then_mean(f"nnm(f={f})+mean", steps.NNM(f=f))
    yield then_mean(f"clip(tau={tau:g})+mean", steps.Clipping(c=tau))
    yield then_mean(f"arc(f={f})+mean", steps.ARC(f=f))
    yield then_mean("bucketing(s=2)+mean", steps.Bucketing(s=2))
    yield rule(f"smea(f={f})", rules.SMEA(f=f))


def byzpy_rules(n: int, d: int, f: int) -> Iterator[PeerRule]:
    from byzpy import pre_aggregators as steps
    from byzpy.aggregators import coordinate_wise, norm_wise
    from byzpy.aggregators import geometric_wise as geometric

    tau = float(round(math.sqrt(d)))

    def rule(text: str, peer: Any) -> PeerRule:
        return PeerRule(text, "ByzPy", type(peer).__name__, lambda x: peer.aggregate(list(x)))

    def then_mean(text: str, peer: Any) -> PeerRule:
        name, step = f"{type(peer).__name__}, mean", peer.pre_aggregate
        return PeerRule(text, "ByzPy", name, lambda x: torch.stack(step(list(x))).mean(0))

    median = geometric.GeometricMedian(max_iter=3, init="mean")
    yield rule(f"krum(f={f})", geometric.Krum(f=f))
    yield rule(f"multi_krum(f={f},m={n - f})", geometric.MultiKrum(f=f, q=n - f))
    yield rule(f"mda(f={f})", geometric.MinimumDiameterAveraging(f=f))
    yield rule(f"geometric_median(f={f},iterations=3)", median)
    yield rule(f"cge(f={f})", norm_wise.ComparativeGradientElimination(f=f))
    yield rule(f"monna(f={f})", geometric.MoNNA(f=f))
    yield rule(f"caf(f={f})", norm_wise.CAF(f=f))
    yield rule(f"centered_clipping(tau={tau:g},f={f})", norm_wise.CenteredClipping(c_tau=tau, M=1))
    yield rule(f"median(f={f})", coordinate_wise.CoordinateWiseMedian())
    yield rule(f"trimmed_mean(f={f})", coordinate_wise.CoordinateWiseTrimmedMean(f=f))
    yield rule(f"meamed(f={f})", coordinate_wise.MeanOfMedians(f=f))
    yield then_mean(f"nnm(f={f})+mean", steps.NearestNeighborMixing(f=f))
    yield then_mean(f"clip(tau={tau:g})+mean", steps.Clipping(threshold=tau))
    yield then_mean(f"arc(f={f})+mean", steps.ARC(f=f))
    yield then_mean("bucketing(s=2)+mean", steps.Bucketing(2, rng=random.Random(0)))
    yield rule(f"smea(f={f})", geometric.SMEA(f=f))


def torch_rules(n: int, d: int, f: int) -> Iterator[PeerRule]:
    """The rules as a user of PyTorch writes them without a library."""

    def plain(rule: str, name: str, call: Call, part: str = "") -> PeerRule:
        return PeerRule(rule, "torch", name, call, part)

    yield plain("mean", "mean", lambda x: x.mean(0))
    yield plain(f"krum(f={f})", "cdist", lambda x: torch.cdist(x, x), "distances")
    yield plain(f"krum(f={f})", "x @ x.T", lambda x: x @ x.T, "distances")
    yield plain(f"median(f={f})", "median", lambda x: x.median(0).values)
    yield plain(f"trimmed_mean(f={f})", "sort, mean", lambda x: x.sort(0).values[f : n - f].mean(0))
