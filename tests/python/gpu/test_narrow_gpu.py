# SPDX-License-Identifier: MIT
"""On GPUs too, 16-bit vectors give the bits of float32: fused or not, in series and with plans."""

from contextlib import closing

import pytest
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy

import byzccl
from gpu import EMULATED, NEEDS_NCCL, on_gpus, sized
from narrow_vectors import BFLOAT16, compare_calls, compare_step, twins, vector_of

pytestmark = NEEDS_NCCL

RULES = "krum(f=0)", "brute(f=1)", "bulyan(f=0)", "median", "clipped_mean(f=1)"
SIZES = 3 * 11, 3 * sized(1_000_003, 30_001)
"""The first is one-shot, and the second is not."""
WIDTH = sized(512, 96)


@pytest.mark.parametrize("planned", [False, True])
@pytest.mark.parametrize("fused", ["never", "auto"])
@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
def test_a_reduce_scatter_keeps_its_bits(algorithm, fused, planned):
    def body(rank):
        options = {"algorithm": algorithm, "fused": fused, "planned": planned}
        with closing(byzccl.Communicator(device="cuda", **options)) as communicator:
            for rule in RULES:
                for d, dtype in zip(SIZES, (torch.float16, torch.bfloat16), strict=True):
                    for step in range(2 if planned else 1):
                        x = vector_of(rank, d, dtype, step).cuda()
                        narrow, wide = compare_calls(communicator, x, rule)
                assert (narrow.fused, narrow.planned) == (wide.fused, planned)
                if fused == "never":
                    assert narrow.bytes_sent < 0.56 * wide.bytes_sent
                elif EMULATED and rule == RULES[0]:
                    assert narrow.fused
            if not planned:  # With plans, the ranks must change their types together.
                dtype = torch.float32 if rank == 2 else torch.bfloat16
                compare_calls(communicator, vector_of(rank, SIZES[1], dtype).cuda(), RULES[1])

    on_gpus(3, body)


@pytest.mark.parametrize(
    "options", [{"fused": "never"}, {"fused": "never", "algorithm": "ring"}, {}], ids=str
)
def test_a_series_lets_one_rank_accumulate(options):
    def body(rank):
        policies = BFLOAT16, MixedPrecisionPolicy(torch.float32), BFLOAT16, BFLOAT16, BFLOAT16
        job, control = twins(
            rank, 3, "brute(f=1)", device="cuda", width=WIDTH, policies=policies, reshards=False,
            **options,
        )  # fmt: skip
        for batches in (1, 1, 2 if rank == 1 else 1, 1):
            share = compare_step(job, control, batches)
        assert share < 0.7 or job.robust.report().fused

    on_gpus(3, body, nccl=True)


def test_all_ranks_may_depart_from_a_narrow_series():
    def body(rank):
        job, control = twins(rank, 3, "brute(f=1)", device="cuda", width=WIDTH, fused="never")
        for _ in range(2):
            assert compare_step(job, control) < 0.6
        for each in (job, control):
            each.model[1].bias.requires_grad_(False)
        assert compare_step(job, control) < 0.6

    on_gpus(3, body, nccl=True)


@pytest.mark.parametrize("reshards", [True, False])
def test_plans_are_narrow_only_if_no_rank_can_accumulate_alone(reshards):
    def body(rank):
        options = {"width": WIDTH, "reshards": reshards, "planned": True, "fused": "never"}
        job, control = twins(rank, 3, "brute(f=1)", device="cuda", **options)
        for batches in (1, 1, 2 if reshards or rank == 1 else 1, 1):
            share = compare_step(job, control, batches)
        assert job.robust.report().planned and (share < 0.6) == reshards

    on_gpus(3, body, nccl=True)


def test_with_plans_a_rank_with_an_injected_fault_follows_the_others():
    def body(rank):
        options = {"width": WIDTH, "planned": True, "fused": "never"}
        tamper = torch.Tensor.neg_ if rank == 1 else None
        job, control = twins(rank, 3, "brute(f=1)", device="cuda", tamper=tamper, **options)
        for batches in (1, 1, 2, 1):
            share = compare_step(job, control, batches)
        assert share < 0.6

    on_gpus(3, body, nccl=True)


def test_the_recipe_against_attackers_keeps_its_bits():
    def body(rank):
        options = {"width": WIDTH, "against": "attackers", "audit_rate": 1}
        job, control = twins(rank, 3, device="cuda", **options)
        for _ in range(2):
            assert compare_step(job, control) < 0.8

    on_gpus(3, body, nccl=True)
