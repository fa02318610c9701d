# SPDX-License-Identifier: MIT
"""Checks whose ranks post only digests, and wait for no merge."""

import itertools
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from job_kinds import RANKS, Pipeline
from probed import mlp, train
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl import _C
from byzccl._collectives.store_meeting import timed
from byzccl._monitor.operators.shared_messages import SharedMessages
from byzccl.attack import DefectiveCollectives
from ranks import listen, on_ranks

DETAILS = 20_000


class Job:
    """Ranks that take turns. The merge fetches the details of those whose digest is "odd"."""

    def __init__(self, size, every=100, odd=(), details=DETAILS):
        self.store, self.odd, self.details, self.step = dist.HashStore(), odd, details, 0
        self.cores = [_C.Verifier(every, 1 << 20, "", most_waiting_ranks=1) for _ in range(size)]
        for rank, core in enumerate(self.cores):
            core.connect(self.store, rank, size)

    @staticmethod
    def merge(step, texts, fetch):
        return "".join((fetch(k) or b"").decode() for k, text in texts.items() if text == "odd")

    def run(self, steps, order=None, lost=(), silent=()):
        """Returns the steps with news. Each has the merged checks, or a problem."""
        news, ranks = {}, order or range(len(self.cores))
        for step in range(self.step, self.step + steps):
            for rank, core in ((k, self.cores[k]) for k in ranks):
                if rank not in silent and core.begin_step(step):
                    torch.ones(2).sin()
                    core.attach("odd" if rank in self.odd else "usual", str(rank) * self.details)
                core.end_step(False)
            results = [self.cores[rank].collect(step, lost, self.merge) for rank in ranks]
            (found,) = {x.problem or tuple(x.attachments) for x in results}
            news |= {step: found} if found else {}
            self.cores[max(ranks)].end_step(True)  # It waits for the merging thread.
        self.step += steps
        return news

    def sizes(self):
        return [len(self.store.get(key)) for key in self.store.list_keys()]


def test_only_the_ranks_concerned_post_details():
    healthy, damaged = Job(100), Job(100, odd=[7])
    assert healthy.run(8) == {3: ((0, ""),)} and max(healthy.sizes()) < 300
    assert damaged.run(8) == {6: ((0, "7" * DETAILS),)}
    assert sum(damaged.sizes()) < sum(healthy.sizes()) + 2.1 * DETAILS  # one post, one answer


def test_no_value_exceeds_1_mib():
    job = Job(3, odd=[1], details=3 << 20)
    assert job.run(8) == {6: ((0, "1" * (3 << 20)),)} and max(job.sizes()) <= 1 << 20


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))), ids=str)
def test_all_ranks_get_a_result_in_one_step_in_any_order(order):
    assert Job(3).run(5, order) == {2 if order[0] == 2 else 3: ((0, ""),)}


def test_another_rank_merges_for_a_lost_one_and_no_check_is_dropped():
    job = Job(3, every=1, odd=[1], details=1)
    assert job.run(2) == job.run(40, [0, 1]) == {}
    merged = [each for found in job.run(40, [0, 1], lost=[2]).values() for each in found]
    assert merged == [(step, "1") for step in range(len(merged))] and len(merged) > 70


def test_a_silent_rank_and_a_silent_merger_are_reported():
    (late,) = Job(3).run(24, silent=[1]).values()
    assert late == "rank 1 has not reported the results of its check"
    assert Job(2).run(260, [0]) == {256: "its results have not been merged within 256 steps"}


def test_a_restart_drops_the_merge_that_has_begun():
    job = Job(3)
    assert job.run(3) == {}
    for core in job.cores:
        core.restart()
    assert job.run(5) == {6: ((3, ""),)}


def test_a_rank_reads_the_answer_that_it_has_missed_while_its_store_failed():
    class Flaky(dist.Store):
        def set(self, key, value):
            job.store.set(key, value)

        def get(self, key):
            return job.store.get(key)

        def check(self, keys):
            return job.store.check(keys)

        def compare_set(self, *arguments):
            assert job.step != 4
            return job.store.compare_set(*arguments)

    job, flaky = Job(3), Flaky()
    job.cores[1].connect(flaky, 1, 3)
    assert job.run(3) == {} and job.run(1, [0, 2]) == {3: ((0, ""),)}
    assert "the store has failed" in job.cores[1].collect(3, []).problem
    job.step += 1
    assert job.run(1, [1]) == {5: ((0, ""),)}
    job.cores.clear()  # The class keeps them alive, and later tests would fork with a verifier.


@pytest.mark.parametrize("every", [1, 2])
def test_two_merges_of_16_checks_overwrite_no_digests_that_other_groups_still_read(every):
    messages = SharedMessages(timed(dist.HashStore()), 0, every)
    keys = [messages.share(every * check, b"digests") for check in range(200)]
    live = messages.shared.maxlen + 2 * 16
    assert len(set(keys[:live])) == live and set(keys[100:]) == set(keys[:100])


def until(is_done, step):
    """Returns the number of steps, which depends on the merging thread."""
    count = 0
    while not is_done():
        step()
        count += 1
        assert count < 1000
    return count


@on_ranks(3, fresh=True, limit=180)
@patch.object(_C, "MOST_WAITING_RANKS", 1)
def test_a_damaged_replica_is_repaired_and_a_wrong_call_is_identified(rank):
    def step():
        train(ddp, 1, optimizer=optimizer)
        for size in 64, 65, 66:
            with DefectiveCollectives(size == wrong_size and rank == 1, "all_reduce", kind="scale"):
                dist.all_reduce(torch.ones(size))

    def metric(name):
        return robust.metrics()[f"byzccl/{name}"]

    said, ddp, wrong_size = listen(), DistributedDataParallel(mlp()), 0
    robust = byzccl.robustify(ddp, against="faults", verify_every=10)
    optimizer = torch.optim.SGD(ddp.parameters(), 0.01)
    steps = until(lambda: metric("last_clean_step") >= 0, step)
    assert said == []
    ddp.module[2].weight.data[0, 0] += 0.1 * (rank == 1)
    steps += until(lambda: metric("last_clean_step") > steps, step)
    assert metric("damaged_replicas") and robust.check_replicas() == ()
    assert rank or ("the replica of rank 1" in said[0] and "2.weight" in said[0])
    wrong_size = 65
    steps += until(robust.verdicts, step)
    (verdict,) = robust.verdicts()
    assert "the all_reduce of float32[65]" in verdict.reason and verdict.differing_ranks == (1,)
    return steps


@on_ranks(RANKS, fresh=True, limit=240)
@patch.object(_C, "MOST_WAITING_RANKS", 1)
def test_only_the_ends_of_a_wrong_link_between_stages_post_their_messages(rank):
    def on_all_ranks(value):
        dist.all_reduce(count := torch.tensor(int(value)))
        return count == RANKS

    def clean():
        return robust.metrics()["byzccl/last_clean_step"]

    def posting_ranks():
        keys = dist.group.WORLD.get_group_store().list_keys()
        return {key.split("/")[-3] for key in keys if "messages/details/" in key}

    job = Pipeline()
    robust, close = job.monitored("robustify", 10, on_fault="warn")
    steps = until(lambda: on_all_ranks(clean() >= 10), lambda: job.train(1))
    assert posting_ranks() == set()
    with DefectiveCollectives(rank == 1, "send", kind="tail"):
        until(lambda: on_all_ranks(len(robust.verdicts()) > 0), lambda: job.train(1))
    assert "from rank 1 to rank 4" in robust.verdicts()[0].reason and clean() <= steps
    assert posting_ranks() == {"1", "4"}
    dist.barrier()
    close()
