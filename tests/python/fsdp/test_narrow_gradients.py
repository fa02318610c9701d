# SPDX-License-Identifier: MIT
"""Gradients that FSDP2 would only widen are sent in 16 bits, and no result changes."""

import pytest
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy

from narrow_vectors import BFLOAT16, compare_step, twins
from ranks import on_ranks

HALF = 0.62
"""Headers, sums and results take the rest."""

CASES = {
    "Krum": (["krum(f=1)"], {}),
    "Brute": (["brute(f=1)"], {}),
    "Bulyan": (["bulyan(f=1)"], {}),
    "Krum over the ring": (["krum(f=1)"], {"algorithm": "ring"}),
    "Brute over the ring": (["brute(f=1)"], {"algorithm": "ring"}),
    "Bulyan over the ring": (["bulyan(f=1)"], {"algorithm": "ring"}),
    "against attackers": ([], {"against": "attackers", "audit_rate": 1}),
}


@pytest.mark.parametrize("case", CASES)
@on_ranks(7, limit=240)
def test_only_a_step_in_which_a_rank_accumulates_sends_float32(rank, case):
    rule, options = CASES[case]
    job, control = twins(rank, 7, *rule, width=320, reshards=False, **options)
    assert compare_step(job, control) < HALF
    assert compare_step(job, control, batches=2) >= 1
    assert compare_step(job, control, batches=2 if rank == 3 else 1) >= 1
    assert compare_step(job, control) < HALF


@on_ranks(3, limit=120)
def test_a_gradient_that_one_rank_scales_in_float32_is_not_rounded(rank):
    tamper = (lambda gradient: gradient.mul_(1 + 2**-12)) if rank == 1 else None
    job, control = twins(rank, 3, "mean", tamper=tamper)
    assert compare_step(job, control) >= 1


@on_ranks(3, limit=120)
def test_each_group_has_its_own_type(rank):
    policies = (
        BFLOAT16,
        MixedPrecisionPolicy(torch.float32),
        MixedPrecisionPolicy(torch.float16, torch.float32),
    )
    job, control = twins(rank, 3, "mean", policies=policies)
    assert 0.6 < compare_step(job, control) < 0.75


@on_ranks(3, limit=120)
def test_a_factor_applies_to_the_float32_result(rank):
    job, control = twins(rank, 3, "mean")
    for layer in (*job.model, *control.model):
        layer.set_gradient_divide_factor(7.0)
        layer.set_force_sum_reduction_for_comms(True)
    assert compare_step(job, control) < HALF


@on_ranks(3, limit=120)
def test_verified_steps_raise_no_alarm(rank):
    job, control = twins(rank, 3, "clipped_mean(f=1)", verify_every=1)
    optimizers = [torch.optim.SGD(each.model.parameters(), 1e-4) for each in (job, control)]
    for _ in range(4):
        gradients = []
        for each, optimizer in zip((job, control), optimizers, strict=True):
            gradients.append(each.step())
            optimizer.step()
        assert torch.equal(*gradients) and job.sent < HALF * control.sent
    assert job.robust.verified().steps > 0
    assert not job.robust.verified().evidence and not job.robust.verdicts()
