# SPDX-License-Identifier: MIT
"""planned=True among processes on the CPU. tests/cuda/planned_test.cpp covers devices."""

import pytest
import torch
import torch.distributed as dist

import byzccl
import replicas
import shards
from byzccl import functional
from ranks import on_ranks

N = 3
RULE = "clipped_mean(f=1)"
SKETCHED = {"algorithm": "sketched", "sketch_seed": 1}


def vector(rank, step=0, d=900):
    x = torch.randn(d, generator=torch.Generator().manual_seed(10 * step + rank))
    return x * (50 if rank == step % N else 1)


@pytest.mark.quick
@on_ranks(N)
def test_a_repeated_call_sends_no_headers_and_has_the_same_bits(rank):
    agreed, planned = (byzccl.Communicator(planned=on, **SKETCHED) for on in (False, True))
    used = []
    for step in range(5):
        x, y = vector(rank, step), vector(rank, step)
        rule, participating = "clipped_mean(f=0)", (rank, step) != (1, 3)
        wanted = agreed.all_reduce(x, rule, participating=participating).report()
        report = planned.all_reduce(y, rule, participating=participating).report()
        assert torch.equal(x, y) and report.participating == wanted.participating
        assert torch.equal(report.distances.nan_to_num(), wanted.distances.nan_to_num())
        assert not report.planned or report.bytes_sent == wanted.bytes_sent - 512 * (N - 1)
        used.append(report.planned)
    assert used == [False, True, True, False, True]


@on_ranks(N)
def test_mistakes_are_explained_and_the_plans_stay(rank):
    group = byzccl.Communicator(planned=True, **SKETCHED)
    for d in (10, 20):
        group.all_reduce(vector(rank, d=d), RULE).wait()
    with pytest.raises(byzccl.MismatchError, match="count: 10 from ranks 0, 2; 20 from rank 1"):
        group.all_reduce(vector(rank, d=20 if rank == 1 else 10), RULE).wait()
    group.poll()
    assert group.all_reduce(vector(rank, d=10), RULE).report().planned
    with pytest.raises(byzccl.MismatchError, match=r"planned: false .* true from rank 1"):
        byzccl.Communicator(planned=rank == 1).all_reduce(vector(rank), RULE).wait()
    for other in ({"integrity": "checked"}, {"survive": True}):
        with pytest.raises(byzccl.InvalidArgument, match="cannot be combined with"):
            byzccl.all_reduce(vector(rank), RULE, planned=True, **other)


@on_ranks(N)
def test_sharded_decides_for_each_bucket(rank):
    buckets = [vector(rank, step) for step in range(2)]
    exchange = byzccl.Communicator(planned=True).begin(RULE)
    for bucket in buckets:
        exchange.add(bucket)
    report = exchange.finish().report()
    stacks = [torch.stack([vector(r, step) for r in range(N)]) for step in range(2)]
    for bucket, stack in zip(buckets, stacks, strict=True):
        assert torch.equal(bucket, byzccl.aggregate(stack, RULE))
    assert report.flagged == (0, 1) and report.d == 1800
    assert torch.equal(report.distances, sum(byzccl.explain(s, RULE).distances for s in stacks))


@on_ranks(N, limit=90)
def test_every_entry_point_gives_the_same_bits_with_plans(rank):
    def results(rank, planned):
        options = {"planned": planned, **SKETCHED}
        ddp, fsdp = replicas.model(broadcast_buffers=False), shards.sharded()
        of_ddp, of_fsdp = (byzccl.robustify(model, RULE, **options) for model in (ddp, fsdp))
        found = replicas.train(ddp, rank, 4) + shards.train(fsdp, rank, 2)[-1]
        assert {r.planned for r in (of_ddp.report(), *of_fsdp.reports().values())} == {planned}
        group = dist.new_group(
            backend="byzccl", pg_options=byzccl.Options(RULE, assume_gradients=True, **options)
        )
        for step in range(2):
            found += [
                functional.all_reduce(vector(rank, step), RULE, **options),
                vector(rank, step),
            ]
            dist.all_reduce(found[-1], group=group)
        return found

    for a, b in zip(results(rank, False), results(rank, True), strict=True):
        assert torch.equal(a, b)
