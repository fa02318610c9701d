# SPDX-License-Identifier: MIT
"""The replicas of more ranks than a test can start, which take turns in this process."""

import pytest
import torch
import torch.distributed as dist

from byzccl._distributed import store_meeting
from byzccl._health.record import Health, Ranks
from byzccl._verify.checks import Checks
from byzccl._verify.observed_replicas import ObservedReplicas
from byzccl.machine import Machine

SIZE, BAD = 72, 67


class Rank:
    def __init__(self, store, checks, rank, shards):
        values = [torch.full((2,), float(rank % shards), requires_grad=True) for _ in range(5)]
        self.weight, optimizer = values[0], torch.optim.SGD(values)
        self.replicas = ObservedReplicas(lambda: optimizer, store, rank, SIZE, 1, checks)
        self.health = Health(Ranks([Machine("host", "")] * SIZE, range(SIZE), rank))


def job(store, shards=1):
    checks = Checks(1, 2**20, "")
    return [Rank(store, checks, rank, shards) for rank in range(SIZE)]


def check(ranks, step, before_reading=lambda: None):
    for each in ranks:
        each.replicas.after_step(step)
    before_reading()
    for each in ranks:
        each.replicas.after_check(each.health, step)
    (last_equal_step,) = {each.health.last_equal_step for each in ranks}
    return last_equal_step


@pytest.mark.parametrize("shards", [1, 24, SIZE])
def test_all_ranks_learn_of_a_damaged_replica_from_one_short_answer(shards, caplog):
    ranks, has_replicas = job(store := dist.HashStore(), shards), shards < SIZE
    check(ranks, 0)
    assert len(store.get("replicas/0/0/answer")) < 500
    ranks[BAD].weight.data += 1
    assert check(ranks, 1) == (0 if has_replicas else None)
    assert (f"the replica of rank {BAD}" in caplog.text) == has_replicas


def test_the_answer_of_an_earlier_run_does_not_count():
    store = dist.HashStore()
    assert check(job(store), 0) == 0
    ranks = job(store)
    ranks[BAD].weight.data += 1
    assert check(ranks, 0) is None


@pytest.mark.parametrize("key", ["reader", "answer", str(BAD)])
def test_all_ranks_miss_a_check_that_cannot_be_read_and_run_the_next(key, monkeypatch):
    monkeypatch.setattr(store_meeting, "PATIENCE", 0.01)
    ranks, key = job(store := dist.HashStore()), f"replicas/0/0/{key}"
    assert check(ranks, 0, lambda: store.delete_key(key) or store.set(key, "junk")) is None
    assert {each.health.metrics()["byzccl/missed_checks"] for each in ranks} == {1}
    assert check(ranks, 1) == 1
