# SPDX-License-Identifier: MIT
"""What a job with subgroups must do on any device. BYZCCL_SUBGROUP_VOTERS makes them small."""

from contextlib import suppress

import torch
import torch.distributed as dist

import byzccl
from bad_link import BAD, FAULTS, net, trainer
from byzccl._cli.views.files import RunFiles
from ranks import await_events, die, mark
from shards import unreduced

OUTLIER = 3
"""This rank is not in the subgroup of rank 0 if there are two or four subgroups."""


def check_mean(job, weights):
    """`weights` has that of each rank."""
    expected = torch.tensor(weights).float() @ unreduced(len(weights), net) / sum(weights)
    torch.testing.assert_close(job.gradient().cpu(), expected)
    report = job.robust.report()
    assert report.check.finding == "correct" and not report.failed


def check_sums(wrapper, device, **options):
    rank, n = dist.get_rank(), dist.get_world_size()
    with trainer("bit_in_result", wrapper, device, **FAULTS, **options) as job:
        robust, subgroups = job.robust, job.robust.watch.voters.subgroups
        voter_of = [k * len(robust.excluded) // n for k in range(n)]
        check_mean(job, [1] * n)
        assert subgroups > 1 and robust.report().n in (3, 4)

        assert not job.gradient(is_damaged=True).any()
        check = robust.report().check
        assert check.discarded
        if device == "cuda" and wrapper != "fsdp" and not options:
            assert list(check.differing_ranks) == [BAD]

        robust._job.exclusions.exclude(1)
        check_mean(job, [voter != 1 for voter in voter_of])
        robust.watch.release(1)

        weights = [20 + voter for voter in voter_of]
        robust.weights = weights[rank]
        check_mean(job, weights)

        # Subgroup 1 has no samples, and voter 0 claims too many.
        weights = [0 if v % subgroups == 1 else 5 if v else 10 for v in voter_of]
        robust.weights = weights[rank] if voter_of[rank] else 1e9
        check_mean(job, weights)
        assert bool(robust.report().participating) == bool(weights[rank])
        assert robust.report().planned == (device == "cuda")


def check_outlier(wrapper, device, log, **options):
    rank, n = dist.get_rank(), dist.get_world_size()
    with trainer("nan", wrapper, device, log=log, **FAULTS, **options) as job:
        robust, right = job.robust, job.gradient()
        voter = OUTLIER * len(robust.excluded) // n
        for _ in range(4):
            assert (
                job.gradient(factor=1e5 if rank == OUTLIER else 1) - right
            ).norm() < right.norm()
        expected = [voter] * (voter in robust.watch.voters.compared())
        assert [each.rank for each in robust.suspects()] == expected
        assert [k for k, count in enumerate(robust.altered) if count] == expected
        assert not (expected and rank == 0)
        if rank:
            robust.watch.close()  # It waits until its entries are in the store.
        dist.all_reduce(done := torch.zeros(1, device=device))
        done.item()
    if rank == 0:
        view = RunFiles(log).view()
        assert [k for k, each in enumerate(view.ranks) if each.suspicion] == [voter]
        assert ("ranks 2 to 3" if wrapper == "hsdp" else f"rank {OUTLIER} ") in view.said[0]
        assert list(view.alarms) == [("suspect-rank", voter)]
        assert view.ranks[view.subgroups].farthest > 0


def check_death(device, **options):
    """The last rank dies, to which some ranks have no connection."""
    dead = dist.get_world_size() - 1
    with trainer("nan", "ddp", device, **FAULTS, **options) as job:
        job.gradient()
        job.gradient().cpu()
        mark(f"trained{dist.get_rank()}")
        if dist.get_rank() == dead:
            await_events(*(f"trained{rank}" for rank in range(dead)))
            die()
        with suppress(RuntimeError):  # A GPU may fail after the backward pass has returned.
            job.backward()
        job.robust.report()
        assert isinstance(job.robust.error, byzccl.TransportError)
        assert list(job.robust.error.suspects) == [dead]
