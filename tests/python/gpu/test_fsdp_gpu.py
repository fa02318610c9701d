# SPDX-License-Identifier: MIT
"""Tests the gradients of fully_shard on a GPU."""

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import byzccl
from byzccl.attack import inject
from gpu import NEEDS_NCCL, on_gpus, sized
from shards import gradients

pytestmark = NEEDS_NCCL

WIDTH = sized(512, 32)


def step(rank: int, cycles: int) -> torch.Tensor:
    """The gradients of one step in which the stream of the replicas' reduction lags behind."""
    torch.manual_seed(3)
    model = torch.nn.Sequential(*[torch.nn.Linear(WIDTH, WIDTH) for _ in range(8)])
    options = {
        "mesh": init_device_mesh("cuda", (3, 1), mesh_dim_names=("replicate", "shard")),
        "mp_policy": MixedPrecisionPolicy(reduce_dtype=torch.bfloat16),
    }
    for layer in model:
        fully_shard(layer, **options)
    fully_shard(model, **options)
    with inject(tamper=lambda gradient: torch.cuda._sleep(cycles)):
        byzccl.robustify(model, "median", timeout=30)
    x = torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(rank))
    model(x).square().mean().backward()
    return gradients(model).cpu()


def test_a_reduction_that_lags_keeps_its_memory():
    """Up to torch 2.14, FSDP frees a layer's buffer before its dtype conversion has started.

    The next layer would then overwrite it.
    """

    def body(rank):
        torch.testing.assert_close(step(rank, 50_000_000), step(rank, 0), rtol=0, atol=0)

    on_gpus(3, body, nccl=True)


def test_reductions_beside_the_next_layer_accumulate_the_plain_gradients() -> None:
    def accumulated(rank: int, is_robust: bool) -> torch.Tensor:
        torch.manual_seed(3)
        model = torch.nn.Sequential(*[torch.nn.Linear(WIDTH, WIDTH) for _ in range(3)])
        for part in (*model, model):
            fully_shard(part)
        if is_robust:
            byzccl.robustify(model, against="attackers")
        torch.manual_seed(rank)
        for _ in range(2):
            model(torch.randn(64, WIDTH)).square().mean().backward()
        return gradients(model).cpu()

    def body(rank: int) -> None:
        torch.testing.assert_close(accumulated(rank, False), accumulated(rank, True))

    on_gpus(3, body, nccl=True)


def test_a_verified_reduce_scatter_gives_the_plain_gradients_and_no_alarm() -> None:
    def last_gradients(rank: int, is_robust: bool) -> torch.Tensor:
        torch.manual_seed(3)
        model = torch.nn.Sequential(*[torch.nn.Linear(WIDTH, WIDTH) for _ in range(2)])
        for part in (*model, model):
            fully_shard(part)
        robust = is_robust and byzccl.robustify(model, against="faults", verify_every=2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        torch.manual_seed(rank)
        for _ in range(6):
            optimizer.zero_grad()
            model(torch.randn(16, WIDTH)).square().mean().backward()
            optimizer.step()
            torch.cuda.synchronize()
        if robust:
            verified = robust.verified()
            assert verified.in_backward and not verified.evidence and not robust.verdicts()
            assert verified.collectives["byzccl.reduce_scatter"] > 0, verified
        return gradients(model).cpu()

    def body(rank: int) -> None:
        torch.testing.assert_close(last_gradients(rank, False), last_gradients(rank, True))

    on_gpus(3, body, nccl=True)
