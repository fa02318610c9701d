# SPDX-License-Identifier: MIT
"""The comparison of replicas, among ranks that take turns in this process."""

import zlib
from unittest.mock import patch

import pytest
import torch
from monitors import Scripted
from torch import nn

import byzccl
from byzccl._base.machine import Machine
from byzccl._base.may_differ import matches
from byzccl._monitor.sources.observed_replicas import ObservedReplicas


def noise(seed, size=100):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


class Job:
    def __init__(self, size=4, values=lambda rank: map(noise, range(5)), **options):
        self.values = [list(map(nn.Parameter, values(rank))) for rank in range(size)]
        self.optimizers = [[torch.optim.SGD(each)] for each in self.values]
        self.replicas = [ObservedReplicas() for _ in range(size)]
        self.records = [
            Scripted([Machine("host", "")] * size, own=k, **options) for k in range(size)
        ]
        for record, replicas in zip(self.records, self.replicas, strict=True):
            record.add(replicas)
            replicas.connect(size)
        self.step = -1
        assert self.is_clean()
        for each in (each for values in self.values for each in values):
            each.data *= 2  # Only what has changed is compared.

    def is_clean(self):
        self.step += 1
        for record, optimizers in zip(self.records, self.optimizers, strict=True):
            for optimizer in optimizers:
                record.optimizers.note(optimizer)
        reports = {k: record.together().report(self.step) for k, record in enumerate(self.records)}
        self.outcome = self.records[-1].together().merge(reports)
        for record in self.records:
            record.together().judge(self.step, self.outcome)
            record.passed(self.step)
        (clean,) = {each.last_clean_step for each in self.records}
        return clean == self.step

    def negate(self, index, *ranks):
        for rank in ranks:
            self.values[rank][index].data.neg_()

    def damaged(self):
        return self.records[0].reporter.metrics()["byzccl/damaged_replicas"]


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 3, None])
def test_what_the_ranks_read_does_not_grow_with_a_healthy_job(replicas, caplog):
    def lengths(size):
        job = Job(size, lambda rank: [noise(rank // (replicas or size))])
        found = [job.is_clean() and len(job.outcome) for _ in range(2)]
        job.negate(0, 7)
        assert job.is_clean() == ("no two ranks" in job.replicas[0].summary()) == (replicas == 1)
        return found

    assert 0 not in lengths(30) == lengths(90)
    assert ("the replica of rank 7" in caplog.text) == (replicas != 1)


@pytest.mark.parametrize("size", [2, 4])
def test_a_split_is_said_once_and_ends_the_clean_steps_while_it_lasts(size, caplog):
    job = Job(size)
    for _ in range(2):
        assert job.is_clean()
        job.negate(0, *range(size // 2))
        job.values[0][1].data.div_(0.9).mul_(0.9)
        assert not job.is_clean() and not job.is_clean()
        job.values[0][1].data = 2 * noise(1)
        job.negate(0, *range(size // 2))
    (said,) = caplog.messages
    assert "SGD.0.0 (ranks 0" in said and "may_differ" in said and not job.damaged()
    assert job.is_clean()
    job.negate(0, 1)
    assert not job.is_clean() and job.damaged() == (size == 4)


def test_no_rank_is_blamed_if_each_changes_other_parameters():
    job = Job()
    assert job.is_clean()
    for rank in (0, 1):
        job.negate(rank, rank)
    assert not job.is_clean()
    job.negate(0, 0)
    assert not job.is_clean() and not job.damaged()


def test_rounding_is_said_once_and_hides_no_damage(caplog):
    job = Job()
    assert job.is_clean()
    job.values[0][0].data.div_(0.9).mul_(0.9)
    assert job.is_clean() and job.is_clean()
    assert ["within rounding" in each for each in caplog.messages] == [True]
    job.negate(0, 2)
    assert not job.is_clean() and "the replica of rank 2" in caplog.text


@pytest.mark.parametrize("size", [2, 6])
def test_plain_shards_that_begin_equal_are_no_replicas(size, caplog):
    job = Job(size, lambda rank: [noise(rank % 2), torch.zeros(100), noise(2, 4), noise(3)])
    for rank, (*_, few, decayed) in enumerate(job.values):
        few.grad, decayed.grad = noise(rank % 2, 4), torch.zeros(100)
    assert job.is_clean()
    for rank, values in enumerate(job.values):
        for each in values:
            each.data += rank % 2
    assert job.is_clean() and not caplog.messages
    assert "at their first change (SGD.0.2, SGD.0.1, SGD.0.3)" in str(
        job.records[0].record.not_covered()
    )


def test_declared_replicas_are_compared_from_the_start(caplog):
    job = Job(2, lambda rank: [noise(rank), torch.zeros(100)], must_match=["*.1", "norm"])
    job.values[0][1].data += 1
    assert not job.is_clean()
    assert [each.code for each in caplog.records] == ["unmatched-declaration", "replicas-split"]
    for wrong in (3, {"tp": "norm"}):
        with pytest.raises(byzccl.InvalidArgument, match="must_match"):
            byzccl.verify(must_match=wrong)


def test_tables_of_different_sizes_and_numbers_hide_no_replica():
    job = Job(values=lambda rank: [*(noise(k, 70 + rank) for k in range(rank)), noise(9)])
    assert job.is_clean()
    job.negate(-1, 2)
    assert not job.is_clean() and job.damaged() == 1


@pytest.mark.parametrize("size", [2, 4])
def test_checksums_of_different_updates_are_neither_compared_nor_remembered(size, caplog):
    job = Job(size)
    for ranks in [0], range(1, size):
        job.negate(0, *ranks)
        for rank in ranks:
            job.replicas[rank].note_update(1)
        assert job.is_clean() == (0 not in ranks) and not caplog.messages
    job.negate(0, 0)
    assert not job.is_clean()


def test_all_optimizers_that_the_ranks_share_are_compared():
    job = Job()
    assert job.is_clean()
    job.optimizers[0].append(torch.optim.SGD([nn.Parameter(noise(0, 3))]))
    for values, optimizers in zip(job.values, job.optimizers, strict=True):
        values.append(nn.Parameter(noise(9)))
        optimizers.append(torch.optim.SGD(values[-1:]))
    assert job.is_clean()
    job.negate(-1, *range(4))
    assert job.is_clean() and "6 of this rank's 7" in job.replicas[0].summary()
    job.negate(-1, 0)
    assert not job.is_clean()


def test_a_declaration_exempts_only_what_it_matches(caplog):
    job = Job(may_differ=["*.1", "experts"])
    assert job.is_clean()
    job.negate(1, 0, 1)
    assert job.is_clean() and job.is_clean()
    assert ["'experts', which matches none" in each for each in caplog.messages] == [True]
    job.negate(2, 0, 1)
    assert not job.is_clean()


def test_the_forms_of_a_declaration():
    net = nn.ModuleDict({"a": nn.Linear(1, 1), "ab": nn.Linear(1, 1)})
    named = dict(net.named_parameters())
    assert matches("a", named) == matches(net.a, named) == {"a.weight", "a.bias"}
    assert matches("*b.w*", named) == matches(net.ab.weight, named) == {"ab.weight"}
    for wrong in (True, [1], net.parameters()):
        with pytest.raises(byzccl.InvalidArgument, match="may_differ must be"):
            byzccl.verify(may_differ=wrong)


@pytest.mark.parametrize("size", [5, 20])
def test_one_report_is_read_of_the_ranks_that_are_alike(size, caplog):
    job = Job(size)
    with patch("zlib.decompress", wraps=zlib.decompress) as unpacked:
        assert job.is_clean() and not unpacked.called
        job.negate(3, 0, 4)
        assert not job.is_clean() and unpacked.call_count == 2
    assert job.damaged() == 2
    for rank, said in zip((0, 4), caplog.messages, strict=True):
        assert f"the replica of rank {rank}" in said and "SGD.0.3" in said
