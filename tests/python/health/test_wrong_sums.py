# SPDX-License-Identifier: MIT
"""A robustified model checks each of its reductions, discards a harmful one, and reports it."""

import pytest
import torch

import byzccl
from bad_link import BAD, FAULTS, N, check_that_only_the_damaged_step_is_lost, net, trainer
from byzccl._cli.views.answer import answer
from ranks import listen, on_ranks
from shards import unreduced
from views import entries_of, follow

ALL_KINDS = ("nan", "bit", "nan_in_result", "bit_in_result")
WAYS = {
    "ddp": (ALL_KINDS, "ddp", FAULTS),
    "fsdp": (ALL_KINDS, "fsdp", FAULTS),
    "hsdp": (ALL_KINDS, "hsdp", FAULTS),
    "voters": (ALL_KINDS, "ddp", FAULTS | {"ranks_per_voter": 2}),
    "compressed": (ALL_KINDS, "ddp", FAULTS | {"compress": "bf16"}),
    "ring": (["nan_in_result"], "ddp", {"rule": "median", "algorithm": "ring"}),
    "sharded": (["nan_in_result"], "ddp", {"rule": "brute(f=1)", "algorithm": "sharded"}),
}


def count(code, lines):
    return sum(f"[{code}]" in line for line in lines)


@pytest.mark.quick("ddp", "fsdp")
@pytest.mark.parametrize("way", WAYS)
@on_ranks(N)
def test_only_the_damaged_step_is_lost(way):
    kinds, wrapper, options = WAYS[way]
    check_that_only_the_damaged_step_is_lost(kinds, wrapper, "cpu", options)


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
@on_ranks(N)
def test_the_check_can_only_report_or_be_off(wrapper):
    for options, is_seen in (({"enforce": False}, True), ({"integrity": "none"}, False)):
        with trainer("nan", wrapper, **FAULTS, **options) as job:
            assert job.gradient(is_damaged=True).isnan().any()
            wrong, discarded = job.sums()
            assert (wrong > 0, discarded) == (is_seen, 0)


@pytest.mark.parametrize(
    ("kind", "code", "title"),
    [("bit", "sum-discarded", "Discarded sums: 1"), ("zeros", "wrong-sum-kept", "Wrong collect")],
)
@on_ranks(N)
def test_later_steps_are_clean_only_if_the_sum_was_discarded(rank, kind, code, title, tmp_path):
    log, lines = tmp_path / "run.jsonl", listen()
    with trainer(kind, **FAULTS, verify_every=4, log=log, on_fault="warn") as job:
        for step in range(16):
            job.backward(is_damaged=step == 7)
            assert count(code, lines) == (rank == 0 and step > 7) or step == 7
        last_clean = job.robust.metrics()["byzccl/last_clean_step"]
        assert last_clean >= 12 if kind == "bit" else last_clean == 4
        assert [(each.step, each.outcome) for each in job.robust.verdicts()] == [(7, "collective")]
        state, sums = job.robust.state_dict(), job.sums()
        assert count("saving-after-fault", lines) == (rank == 0 and kind != "bit")
    with trainer(kind, **FAULTS, verify_every=4) as resumed:
        resumed.robust.load_state_dict(state)
        assert resumed.sums() == sums == (1, kind == "bit")
    if rank == 0:
        (notice,) = answer(follow(entries_of(log)))
        assert notice.bad and notice.title.startswith(title)


@on_ranks(N)
def test_a_release_lets_a_job_go_on_after_wrong_sums():
    with trainer("nan", **FAULTS, on_fault="raise") as job:
        for _ in range(2):
            job.backward(is_damaged=True)
        with pytest.raises(byzccl.CollectiveError, match="sum-discarded"):
            job.backward()
        job.robust.watch.release(-1)
        assert job.gradient().any()


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
@on_ranks(N)
def test_too_many_gradients_that_are_not_finite_give_nan_unless_discarded(rank, wrapper):
    factor, lines = torch.inf if rank >= BAD else 1, listen()
    with trainer("nan", wrapper, **FAULTS) as job:
        assert job.gradient(factor=factor).isnan().all() and job.sums() == (0, 0)
    with trainer("nan", wrapper, **FAULTS, discard_non_finite=True) as job:
        assert not job.gradient(factor=factor).any()
        assert job.gradient().all()
        assert job.sums() == (0, 1 if wrapper == "ddp" else 3)
    assert count("non-finite-discarded", lines) == (rank == 0)


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
@on_ranks(2)
def test_two_ranks_exclude_a_gradient_that_is_not_finite(rank, wrapper):
    check_that_only_the_damaged_step_is_lost(["bit"], wrapper, "cpu", FAULTS)
    with trainer("nan", wrapper, **FAULTS) as job:
        torch.testing.assert_close(job.gradient(factor=[1, torch.nan][rank]), unreduced(2, net)[0])
        assert job.robust.report().broken == (1,) and job.sums() == (0, 0)
        # A loss scaler must see an overflow of gradients that it has scaled so far.
        assert job.gradient(factor=[2**20, torch.inf][rank]).isnan().all()
