# SPDX-License-Identifier: MIT
"""A recommended checkpoint equals that of a twin run without the fault.

The exceptions are a fault that byzccl has contained, and one that the advice lists as not covered.
A healthy job ends with the weights of a twin in plain PyTorch, whatever its habits are.
"""

import os
import random
import time
from contextlib import nullcontext
from functools import cache, partial
from itertools import product
from typing import NamedTuple

import healthy_practices
import job_kinds
import numpy as np
import pytest
import torch
import torch.distributed as dist
from job_kinds import RANKS
from single_faults import SITES, check_single_fault

from byzccl import newest_clean_checkpoint
from byzccl._base.arguments import to_local
from byzccl.attack import DefectiveCollectives, DefectiveKernels
from ranks import listen, run
from views import top

pytestmark = pytest.mark.fresh_ranks  # A fault replaces torch's collectives.

STEPS, EVERY = 20, 4
JOBS = "Ddp", "Accumulation", "Fsdp", "Hsdp", "Pipeline", "Experts", "ShardedExperts"
FAULTS = "device", "link", "weight", "NaN loss", "NaN buffer", "infinite state"
NOT_COVERED = {("Fsdp", "weight"): "compared with no replica"}
"""Only these may go unnoticed, and the advice must then have these words."""
SAMPLE = {
    ("Accumulation", "robustify"): ("device", "NaN loss"),
    ("Fsdp", "robustify"): ("weight", "infinite state"),
    ("Pipeline", "robustify"): ("weight",),
    ("Hsdp", "verify"): ("weight", "NaN buffer"),
    ("Experts", "verify"): ("weight", "link"),
}


class Outcome(NamedTuple):
    checkpoints: list
    """By optimizer step."""
    metrics: dict
    warnings: list


def strike(job, fault, is_bad, injector):
    weight = job.net[2].weight
    if fault in ("device", "link", "send"):
        injector.rate = float(is_bad)
    elif fault == "NaN loss":
        job.scale = torch.nan
    elif is_bad and fault == "weight":
        to_local(weight.data)[0, 0] += 0.01
    elif is_bad and fault == "NaN buffer":
        job.net.average[0] = torch.nan
    elif is_bad and fault == "infinite state":
        to_local(job.optimizer.state[weight]["exp_avg_sq"])[0, 0] = torch.inf


def train(kind, entry, rank, fault=None, first=STEPS, bad=None, folder=None):
    injectors = {"device": partial(DefectiveKernels, kind="scale"), "link": DefectiveCollectives}
    injectors["send"] = partial(DefectiveCollectives, collectives="send", kind="tail")
    with injectors.get(fault, nullcontext)(0) as injector:
        job, said = getattr(job_kinds, kind)(), listen()
        log = folder and folder / "run.jsonl"
        owner, close = job.monitored(entry, EVERY, log=log, on_fault="warn")
        checkpoints = [job.checkpoint()]
        for step in range(STEPS):
            if step >= first:
                strike(job, fault, rank == bad, injector)
            job.train()
            checkpoints.append(job.checkpoint())
            if folder and rank == 0:
                (path := folder / f"{step + 1}.pt").touch()
                os.utime(path, (now := time.time(), now))
        close()
    dist.barrier()
    return Outcome(checkpoints, owner.metrics(), said)


@cache
def twin_of(kind, entry):
    twin = run(RANKS, partial(train, kind, entry), limit=300)
    for outcome in twin:
        assert outcome.warnings == []
        assert outcome.metrics["byzccl/last_clean_optimizer_step"] >= STEPS - EVERY
    return twin


def cases():
    for kind, fault in *product(JOBS, FAULTS), ("Pipeline", "send"):
        for entry in getattr(job_kinds, kind).entries:
            draws = random.Random(f"{kind} {entry} {fault}")
            first, bad = draws.randrange(2, STEPS - 2 * EVERY), draws.randrange(RANKS)
            marks = () if fault in SAMPLE.get((kind, entry), ()) else pytest.mark.nightly
            yield pytest.param(kind, entry, fault, first, bad, marks=marks)


@pytest.mark.parametrize(("kind", "entry", "fault", "first", "bad"), list(cases()))
def test_a_recommended_checkpoint_is_the_twins(kind, entry, fault, first, bad, tmp_path, cli):
    faulty = partial(train, kind, entry, fault=fault, first=first, bad=bad, folder=tmp_path)
    twin, outcomes, log = (
        twin_of(kind, entry),
        run(RANKS, faulty, limit=300),
        tmp_path / "run.jsonl",
    )

    def is_sound(step):
        return [x.checkpoints[step] for x in outcomes] == [x.checkpoints[step] for x in twin]

    (advised,) = {int(each.metrics["byzccl/last_clean_optimizer_step"]) for each in outcomes}
    chosen = newest_clean_checkpoint(tmp_path, log)
    answer = top(cli, log)["answer"]
    # A wrong sum in the step after a check is known before that check's results.
    assert not is_sound(STEPS) and advised >= max(0, first - EVERY - (fault == "link"))
    wrong, discarded = (
        outcomes[bad].metrics.get(f"byzccl/{x}_sums") for x in ("wrong", "discarded")
    )
    if (kind, fault) in NOT_COVERED:
        assert NOT_COVERED[kind, fault] in str(answer)
    elif (entry, fault) == ("robustify", "NaN loss"):
        assert all(each.metrics["byzccl/non_finite_updates"] == STEPS - first for each in outcomes)
        assert all(np.isfinite(np.frombuffer(x.checkpoints[-1][0], "f4")).all() for x in outcomes)
        assert "[non-finite-update]" in str(outcomes[0].warnings) and answer[0]["bad"]
    elif wrong and wrong == discarded:
        assert any("[sum-discarded]" in str(each.warnings) for each in outcomes)
    elif outcomes[bad].metrics.get("byzccl/left_out") and advised > first:
        # The steps without the device's gradient count, although they are not the twin's.
        (verdict, *_) = top(cli, log)["faults"]
        assert is_sound(verdict["last_clean_optimizer_step"]) and answer[0]["bad"]
        assert verdict["step"] < outcomes[0].metrics["byzccl/last_clean_step"]
        assert is_sound(int(chosen.stem) if chosen else 0) or int(chosen.stem) > advised - EVERY
        replicas = [k for k in range(RANKS) if twin[k].checkpoints == twin[bad].checkpoints]
        held = [outcomes[k].checkpoints[advised] for k in replicas]
        assert len(held) > 1 and held == held[:1] * len(held)
    else:
        assert is_sound(advised) and is_sound(int(chosen.stem) if chosen else 0)
        assert outcomes[0].warnings and answer[0]["bad"]


def single_cases():
    for k, (kind, site, is_nan) in enumerate(
        product(("Ddp", "Fsdp", "Hsdp", "Zero"), SITES, (False, True))
    ):
        yield pytest.param(kind, site, is_nan, marks=pytest.mark.nightly if k % 5 != 4 else ())


@pytest.mark.parametrize(("kind", "site", "is_nan"), list(single_cases()))
def test_a_job_survives_one_fault_or_stops_at_a_checkpoint_of_the_twin(kind, site, is_nan):
    run(RANKS, lambda _: check_single_fault(kind, site, is_nan), limit=300)


def compare_with_plain_twin(practice, wrapper, folder, rank):
    expected, job = practice(wrapper).run(), practice(wrapper, folder)
    job.earlier_attempts()
    said = listen()
    torch.testing.assert_close(job.run(), expected, rtol=0, atol=1e-4)
    assert {line.split()[0][1:-1] for line in said} <= set(practice.warnings), said
    metrics = job.robust.metrics()
    is_clean = metrics["byzccl/last_clean_step"] >= practice.updates - healthy_practices.EVERY
    assert bool(metrics["byzccl/alarms"]) == job.has_alarm != is_clean
    assert metrics["byzccl/non_finite_updates"] == 0


@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2"])
@pytest.mark.parametrize("practice", healthy_practices.PRACTICES)
def test_a_healthy_job_ends_as_its_plain_twin_does(practice, wrapper, tmp_path):
    run(practice.ranks, partial(compare_with_plain_twin, practice, wrapper, tmp_path), limit=300)
