# SPDX-License-Identifier: MIT
"""The verifier's check of sends and receives, over Gloo."""

from functools import partial
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import pipelining

import byzccl
from byzccl.attack import DefectiveCollectives
from message_calls import check_forms, check_steps
from ranks import listen, on_ranks

pytestmark = pytest.mark.fresh_ranks  # The tests replace torch's collectives.

LIMIT = 180


@on_ranks(3, limit=LIMIT)
def test_every_form_is_verified_and_a_wrong_one_identifies_its_link(rank):
    check_forms("cpu")


def stream(count=1, lag=0, first_fault=None, steps=10, gained_at=None):
    """Rank 0 sends `count` messages in each step, and is `lag` messages ahead of rank 1.

    It gains that lead in the step `gained_at`, or else before the verifier exists.
    """
    pending = []

    def send(number):
        pending.extend(dist.isend(torch.randn(64), 1) for _ in range(number))

    def receive(number):
        for _ in range(number):
            dist.recv(torch.empty(64), 0)

    def work(step):
        if dist.get_rank() == 1:
            return receive(count)
        with DefectiveCollectives(first_fault is not None and step >= first_fault, "send"):
            return send(count + lag * (step == gained_at))

    send(lag * (dist.get_rank() == 0 and gained_at is None))
    found = check_steps(work, steps)
    receive(lag * dist.get_rank())
    for each in pending:
        each.wait()
    return found


@on_ranks(2, limit=LIMIT)
def test_messages_that_cross_the_end_of_a_step_are_paired(rank):
    for count, lag in (1, 1), (3, 1), (3, 3):
        wrong, passed, verified, _ = stream(count, lag)
        assert not wrong and {4, 8} <= set(passed) and verified["send"] > 0, (count, lag)
        wrong, passed, *_ = stream(count, lag, first_fault=7)
        assert wrong[0].step == 8 and 8 not in passed, (count, lag)
    wrong, *_ = stream(3, 3, first_fault=7, gained_at=0)  # One rank's first check is longer.
    assert wrong[0].step == 8


@on_ranks(2, limit=LIMIT)
def test_a_sender_that_is_several_steps_ahead_is_only_counted(rank):
    for lag, gained_at in product((2, 3, 50), (None, 0, 2, 5)):
        wrong, passed, _, unverified = stream(lag=lag, gained_at=gained_at)
        assert not wrong and passed == [0, 4, 8], (lag, gained_at)
        assert ["paired" in reason for reason in unverified] == [True]


@on_ranks(2, limit=LIMIT)
def test_a_link_that_is_always_wrong_in_both_directions_is_reported(rank):
    buffer = torch.empty(64, dtype=torch.bfloat16)

    def exchange():
        sending = dist.isend(torch.randn_like(buffer), 1 - rank)
        dist.recv(buffer, 1 - rank)
        sending.wait()

    def work(first, step):
        with DefectiveCollectives(step >= first, "send"):
            exchange()
        if step == 1:
            with torch.inference_mode():  # An evaluation must not upset the numbers.
                exchange()

    for first, clean in (0, []), (6, [0, 4]):
        wrong, passed, *_ = check_steps(partial(work, first), 10)
        assert wrong[0].name == "send" and passed == clean


@on_ranks(2, limit=LIMIT)
def test_only_a_verifier_counts_messages_and_earlier_ones_do_no_harm(rank):
    def is_counting():
        return torch._C._dispatch_has_kernel_for_dispatch_key("c10d::send", "ADInplaceOrView")

    dist.recv(torch.empty(9)) if rank else dist.send(torch.randn(9), 1)
    assert not is_counting()
    assert stream(3) == ([], [0, 4, 8], {"send": 18}, {})
    seen = []
    check_steps(lambda _: seen.append(is_counting()), steps=1)
    assert seen == [True] and not is_counting()


@on_ranks(2, limit=LIMIT)
def test_a_link_that_is_wrong_from_the_start_passes_no_check(rank):
    wrong, passed, *_ = stream(first_fault=0)
    assert wrong[0].step < 4 and passed == []


@on_ranks(2, limit=LIMIT)
def test_an_equal_earlier_message_does_not_verify_a_wrong_one(rank):
    def work(step):
        with DefectiveCollectives(step == 8, "send"):
            dist.recv(torch.empty(64), 0) if rank else dist.send(torch.arange(1.0, 65), 1)

    *_, verified, unverified = check_steps(work, 10)
    assert verified == {"send": 4} and ["paired" in reason for reason in unverified] == [True]


@on_ranks(2, limit=LIMIT)
def test_a_link_with_more_messages_than_the_cap_is_still_verified(rank):
    (wrong,), passed, verified, unverified = stream(260, first_fault=4, steps=6)
    assert (wrong.step, passed, verified) == (4, [0], {"send": 4 * 256})
    assert unverified == {"send: it was not in the check's sample": 16}


@on_ranks(2, limit=LIMIT)
def test_tags_objects_and_unusual_receives_are_no_errors(rank):
    robust = dist.new_group(backend="byzccl", pg_options=byzccl.Options("mean"))

    def tags(_):
        post = dist.irecv if rank else dist.isend
        for each in [post(torch.randn(9), 1 - rank, tag=tag) for tag in (rank, 1 - rank)]:
            each.wait()

    def objects(step):
        (dist.recv_object_list if rank else dist.send_object_list)(["x" * step], 1 - rank)

    def forwarded(step):
        (dist.recv if rank else dist.send)(torch.randn(step), 1 - rank, robust)

    def from_any_rank(_):
        for source in (None, 0):
            dist.recv(torch.empty(9), source) if rank else dist.send(torch.randn(9), 1)

    def as_integers(_):
        dist.recv(torch.empty(9).int(), 0) if rank else dist.send(torch.randn(9), 1)

    for work in (tags, objects, forwarded, from_any_rank, as_integers):
        wrong, passed, _, unverified = check_steps(work)
        assert not wrong and passed == [0, 4], work
        assert bool(unverified) == (work in (from_any_rank, as_integers)), (work, unverified)


def pipeline(name):
    """Returns a function that trains one step."""
    rank, kind = dist.get_rank(), getattr(pipelining, f"Schedule{name}")
    own = [rank, rank + 2] if "Interleaved" in name else [rank]
    torch.manual_seed(rank)
    layers = nn.ModuleList(nn.Sequential(nn.Linear(16, 16), nn.Tanh()) for _ in own)
    stages = [
        pipelining.PipelineStage(layer, place, 2 * len(own), torch.device("cpu"))
        for layer, place in zip(layers, own, strict=True)
    ]
    schedule = kind(stages if len(own) > 1 else stages[0], 4, loss_fn=nn.MSELoss())
    optimizer = torch.optim.AdamW(layers.parameters())

    def step(updates=True):
        optimizer.zero_grad()
        x = torch.randn(32, 16)
        schedule.step(*[x] * stages[0].is_first, target=x if stages[-1].is_last else None)
        if updates:
            optimizer.step()

    return step


@pytest.mark.parametrize("name", ["GPipe", "1F1B", "Interleaved1F1B", "InterleavedZeroBubble"])
@on_ranks(2, limit=LIMIT)
def test_a_pipeline_is_clean_until_its_link_goes_wrong(rank, name):
    warnings = listen()
    with byzccl.verify(5) as verifier:
        step = pipeline(name)
        for number in range(14):
            step()
            if number == 4:  # Torch warms its links up with receives that share one tensor.
                first = verifier.verified()
        counts = verifier.verified()
        assert counts.collectives["send"] >= first.collectives["send"] + 32
        assert counts.unverified_collectives == first.unverified_collectives
        assert not verifier.verdicts() and not warnings, warnings
        with DefectiveCollectives(rank == 1, "send", kind="scale", peer=0):
            for _ in range(6):
                step()
        verdict, *_ = verifier.verdicts()
        assert verdict.outcome == "collective" and "from rank 1 to rank 0" in verdict.reason
        assert verifier.metrics()["byzccl/last_clean_step"] == 10


@on_ranks(2, limit=LIMIT)
def test_a_stage_that_alone_skips_updates_gets_no_verdict(rank):
    with byzccl.verify(10) as verifier:
        step = pipeline("GPipe")
        for number in range(18):
            step(updates=rank == 0 or number not in (5, 6))
        assert not verifier.verdicts()
        unverified = verifier.verified().unverified_collectives
        assert unverified["send: it could not be paired with a call of its peer"] >= 16
