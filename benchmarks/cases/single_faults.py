# SPDX-License-Identifier: MIT
"""Counts the trainings that survive one transient fault at a random place of a step.

Every loop clips its gradient. Without byzccl, it also skips a step whose norm is not finite.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Iterator
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import byzccl
from benchmarks.harness.ranks import from_all_ranks, launch
from benchmarks.harness.results import Row
from byzccl.attack import DefectiveCollectives

SITES = "activation", "backward", "message", "reduced", "parameter", "exp_avg", "exp_avg_sq"
MESHES = {"ddp": (3, 1), "fsdp2": (1, 3), "hsdp": (3, 2)}
"""The replicas, and the shards of each."""
STEPS, STRIKE, EVERY, WIDTH = 24, 5, 16, 32


class Fault(NamedTuple):
    site: str = ""
    is_nan: bool = False
    """Otherwise the top bit of an exponent is flipped."""
    rank: int = 0
    place: int = 0

    def damage(self, tensor: torch.Tensor) -> torch.Tensor:
        words = _words(tensor)
        word = words[self.place % len(words)]
        word.fill_(-1) if self.is_nan else word.bitwise_xor_(1 << 30)
        return tensor


def _words(tensor: torch.Tensor) -> torch.Tensor:
    local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
    return local.data.view(-1).view(torch.int32)


def _train(mesh: dist.DeviceMesh, is_robust: bool, fault: Fault) -> tuple[float | None, int]:
    """Returns the final loss and a checksum, or None and the clean step if byzccl has stopped."""
    torch.manual_seed(0)
    teacher, held_out, step = torch.randn(WIDTH, 10), torch.randn(512, WIDTH), 0
    layer = nn.Linear(WIDTH, 96)
    net = nn.Sequential(layer, nn.GELU(), nn.LayerNorm(96), nn.Linear(96, 10))
    is_sharded = mesh.size(1) > 1

    def strikes(site: str) -> bool:
        return (site, dist.get_rank(), step) == (fault.site, fault.rank, STRIKE)

    def after_layer(module: nn.Module, inputs: object, output: torch.Tensor) -> None:
        if strikes("activation"):
            fault.damage(output)
        if strikes("backward"):
            output.register_hook(lambda gradient: fault.damage(gradient.clone()))

    def loss_of(module: nn.Module, x: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(module(x), (x @ teacher).argmax(1))

    layer.register_forward_hook(after_layer)
    calls = ["all_gather"] if is_sharded else ["all_reduce", "byzccl"]
    with DefectiveCollectives(0, calls, kind="nan" if fault.is_nan else "bit") as link:
        model: nn.Module = net
        if is_sharded:
            fully_shard(net, mesh=mesh if mesh.size(0) > 1 else mesh["shard"])
        else:
            model = nn.parallel.DistributedDataParallel(net)
        if is_robust:
            byzccl.robustify(model, verify_every=EVERY)
        optimizer, weight = torch.optim.AdamW(net.parameters(), 0.01, foreach=True), layer.weight
        torch.manual_seed(1 + dist.get_rank())
        try:
            while (step := step + 1) <= STEPS:
                link.rate = strikes("message")
                optimizer.zero_grad()
                torch.autograd.backward(loss_of(model, torch.randn(64, WIDTH)))
                if strikes("reduced") and weight.grad is not None:
                    fault.damage(weight.grad)
                norm = nn.utils.clip_grad_norm_(net.parameters(), 1.0, foreach=True)
                norm = norm.full_tensor() if isinstance(norm, DTensor) else norm
                if is_robust or norm.isfinite():
                    optimizer.step()
                for site, tensor in {"parameter": weight, **optimizer.state[weight]}.items():
                    if strikes(site):
                        fault.damage(tensor)
        except byzccl.FaultyDeviceError as error:
            return None, error.last_clean_optimizer_step or 0
    checksum = sum(int(_words(each).sum()) for each in net.parameters())
    with torch.no_grad():
        return loss_of(net, held_out).item(), checksum


def _outcome(results: list[tuple[float | None, int]], healthy: float, shards: int) -> str:
    if all(loss is None and clean < STRIKE for loss, clean in results):
        return "stopped"
    if not all(loss is not None and loss < 1.25 * healthy for loss, _ in results):
        return "ruined"
    return "split" if len({checksum for _, checksum in results}) > shards else "survived"


def _rows(wrapper: str, seed: int, sites: tuple[str, ...]) -> Iterator[Row]:
    logging.getLogger("byzccl").setLevel(logging.ERROR)
    mesh = dist.init_device_mesh("cpu", MESHES[wrapper], mesh_dim_names=("replica", "shard"))
    healthy, draws = _train(mesh, False, Fault())[0], random.Random(seed)
    assert healthy is not None
    for site in SITES if sites == ("all",) else sites:
        for is_nan in False, True:
            fault = Fault(site, is_nan, draws.randrange(mesh.size()), draws.getrandbits(20))
            for variant in "PyTorch", "byzccl":
                results = from_all_ranks(_train(mesh, variant == "byzccl", fault))
                outcome = _outcome(results, healthy, mesh.size(1))
                yield {"variant": variant, "site": site, "is_nan": is_nan, "outcome": outcome}


def single_faults(layout: str, seed: int, places: tuple[str, ...]) -> list[Row]:
    """Returns the outcome of two faults at each site, with and without byzccl."""
    return launch(math.prod(MESHES[layout]), lambda: list(_rows(layout, seed, places)))
