# SPDX-License-Identifier: MIT
"""The checks that all adapters for training frameworks share, in each of their modes."""

from dataclasses import replace

import pytest
import torch
from adapters import ADAPTERS, BAD, STEPS, Job, make_universal
from deepspeed.runtime.zero.utils import ZeRORuntimeException

from torchrun import N

GUARDED = {"rule": "guarded_mean(f=1)"}
FAULTS = {"against": "faults"}


@pytest.mark.parametrize("name", ADAPTERS)
def test_an_adapter_equals_its_framework_and_guards_it(name, tmp_path):
    adapter = ADAPTERS[name]
    close = {"rtol": 0.02, "atol": 0.01} if adapter.is_rounded else {"rtol": 1e-4, "atol": 1e-5}
    # With momentum, the result depends on the state of each rank.
    stateful = GUARDED | ({"momentum": 0.1} if adapter.keeps_momentum else {})
    whole = Job(stateful, factor=-1000)
    second_half = replace(whole, checkpoint=tmp_path / "saved", steps=range(STEPS // 2, STEPS))
    jobs = {
        "plain": Job(None),
        "mean": Job({"rule": "mean"}),
        "healthy": Job(FAULTS),
        # With the same data on all ranks, the mean of the good ranks is that of a clean run.
        "clean": Job(None, same_data=True),
        "bad": Job(FAULTS, factor=-1000, same_data=True),
        "NaN": Job(GUARDED, factor=torch.nan, same_data=True),
    }
    if not adapter.is_variant:
        jobs |= {
            "attacked": Job({"against": "attackers"}, factor=-1000),
            "whole": whole,
            "first half": replace(second_half, steps=range(STEPS // 2)),
            "second half": second_half,
            "bypass": Job(GUARDED, bypass=True),
        }
    got = dict(zip(jobs, adapter.run(N, list(jobs.values())), strict=True))

    for job in ("mean", "healthy"):
        torch.testing.assert_close(got[job].parameters, got["plain"].parameters, **close)
        assert got[job].said == []
    for job in ("bad", "NaN"):
        torch.testing.assert_close(got[job].parameters, got["clean"].parameters, **close)
        assert got[job].suspects == [BAD]
    if adapter.is_variant:
        return
    assert got["whole"].suspects == [BAD]
    progress = (got["plain"].parameters - got["first half"].parameters).norm()
    assert (got["attacked"].parameters - got["plain"].parameters).norm() < 2 * progress

    assert torch.equal(got["second half"].parameters, got["whole"].parameters)
    assert got["second half"].counts == got["whole"].counts

    assert any("no rule" in said for said in got["bypass"].said)

    resumed = replace(second_half, factor=1)
    if adapter.has_zero_checkpoints:

        def refused(rank):
            with pytest.raises(ZeRORuntimeException, match="ds_to_universal"):
                adapter.train(resumed, rank, N - 1)

        adapter.launch(refused, n=N - 1)
        make_universal(resumed.checkpoint)
        resumed.is_universal = True
    (fewer,) = adapter.run(N - 1, [resumed])
    moved = (fewer.parameters - got["first half"].parameters).norm()
    assert (fewer.parameters - got["whole"].parameters).norm() < moved
    if fewer.counts is not None:
        assert fewer.counts == (0,) * (N - 1)
        assert any("byzccl restarts its state" in said for said in fewer.said)


@pytest.mark.parametrize("name", [name for name, each in ADAPTERS.items() if not each.is_variant])
def test_verification_keeps_the_bits_and_names_a_defective_device(name):
    verifying = FAULTS | {"verify_every": 1}
    warning = verifying | {"on_fault": "warn"}  # A verdict that stops the job takes 12 checks.
    jobs = [Job(FAULTS | {"verify_every": 0}), Job(verifying), Job(warning, is_defective=True)]
    plain, healthy, defective = ADAPTERS[name].run(N, jobs)
    assert torch.equal(healthy.parameters, plain.parameters)
    assert (healthy.said, healthy.verdicts) == ([], {})
    assert any(call.startswith("byzccl.") for call in healthy.collectives), healthy.collectives
    assert defective.verdicts == {BAD: "device"}


@pytest.mark.parametrize("name", ADAPTERS)
def test_a_wrong_sum_does_not_reach_the_model(name):
    # With the same data, replicas are equal even if each keeps its own parameters.
    (got,) = ADAPTERS[name].run(N, [Job(FAULTS, has_bad_link=True, same_data=True)])
    assert got.parameters.isfinite().all() and got.parameters.any()
    assert got.discarded_sums > 0 and any("[sum-discarded]" in said for said in got.said)


@pytest.mark.parametrize("name", [name for name, each in ADAPTERS.items() if not each.is_variant])
def test_no_optimizer_applies_a_gradient_that_is_not_finite(name):
    (got,) = ADAPTERS[name].run(N, [Job(FAULTS, factor=torch.nan, are_all_bad=True)])
    assert got.parameters.isfinite().all() and got.parameters.any()
