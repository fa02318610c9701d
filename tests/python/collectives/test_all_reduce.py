# SPDX-License-Identifier: MIT
"""byzccl.all_reduce and byzccl.Communicator among real processes over Gloo."""

import warnings

import pytest
import torch
import torch.distributed as dist

import byzccl
from ranks import join_world, on_ranks, run

RULES = ["mean", "krum(f=1)", "multi_krum(f=1)", "mda(f=1)", "geometric_median", "median"]
RULES += ["guarded_mean(f=1)", "clipped_mean(f=1)", "trimmed_mean(f=1)", "bulyan(f=0)"]


def vector(rank: int, d: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1000 + rank)
    return torch.randn(d, generator=generator, dtype=torch.float64).to(dtype)


@pytest.mark.quick("sharded-few-tcp", "ring-many-file")
@pytest.mark.parametrize(
    ("d", "dtype", "tcp"),
    [(0, torch.float32, False), (3, torch.float64, True), (40_001, torch.bfloat16, False)],
    ids=["none-file", "few-tcp", "many-file"],
)
@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
def test_equals_aggregate_bit_for_bit(algorithm, d, dtype, tcp):
    n = 5

    def body(rank):
        communicator = byzccl.Communicator(None, algorithm, chunk_bytes=4096)
        stack = torch.stack([vector(r, d, dtype) for r in range(n)])
        for rule in RULES:
            mine = vector(rank, d, dtype)
            pending = communicator.all_reduce(mine, rule)
            assert pending.wait() is True and pending.is_completed()
            assert torch.equal(mine, byzccl.aggregate(stack, rule)), rule
        report = pending.report()
        assert report.algorithm == algorithm and report.n == n
        assert 0 < report.bytes_sent <= communicator.bytes_sent

    run(n, body, tcp=tcp)


@pytest.mark.quick
@on_ranks(3)
def test_all_reduce_works_in_place_as_torchs_does(rank):
    expected = byzccl.aggregate(torch.stack([vector(r, 12) for r in range(3)]), "median")
    x = vector(rank, 12).view(3, 4)
    assert byzccl.all_reduce(x, "median") is None
    assert torch.equal(x, expected.view(3, 4))

    apart = torch.zeros(4, 3).t()
    apart.copy_(vector(rank, 12).view(3, 4))
    version = apart._version
    work = byzccl.all_reduce(apart, "median", async_op=True)
    assert work.wait() and work.is_completed()
    assert torch.equal(apart, expected.view(3, 4))
    assert apart._version > version


@on_ranks(3)
def test_tensors_of_a_communicator_are_as_others_and_may_outlive_it(rank):
    likes = [vector(r, 12).view(3, 4).double() for r in range(3)]
    communicator = byzccl.Communicator()
    x = communicator.empty_like(likes[rank].t())
    assert x.shape == (4, 3) and x.dtype == torch.float64 and x.is_contiguous()
    x.copy_(likes[rank].t())
    communicator.all_reduce(x, "median").wait()
    waves = communicator.empty_like(torch.zeros(3, dtype=torch.complex64))
    assert waves.shape == (3,) and waves.dtype == torch.complex64
    with pytest.raises(byzccl.InvalidArgument, match="got Long"):
        communicator.empty_like(torch.zeros(3, dtype=torch.int64))
    communicator.close()
    assert torch.equal(x, byzccl.aggregate(torch.stack(likes), "median").t())


@on_ranks(3)
def test_many_under_way_and_dropped_handles(rank):
    tensors = [vector(rank + 10 * i, 5000) for i in range(8)]
    for x in tensors[:-1]:
        byzccl.all_reduce(x, "median", async_op=True)
    byzccl.all_reduce(tensors[-1], "median")
    for i, x in enumerate(tensors):
        stack = torch.stack([vector(r + 10 * i, 5000) for r in range(3)])
        assert torch.equal(x, byzccl.aggregate(stack, "median"))


@on_ranks(2)
def test_tensors_of_the_cpu_are_never_reduced_by_one_kernel(rank):
    with pytest.raises(byzccl.InvalidArgument, match="never, auto or require"):
        byzccl.Communicator(fused="always")
    communicator = byzccl.Communicator(fused="require")
    with pytest.raises(byzccl.InvalidArgument, match="not on CUDA devices"):
        communicator.all_reduce(vector(rank, 9), "mean").wait()
    automatic = byzccl.Communicator()
    assert not automatic.all_reduce(vector(rank, 9), "mean").report().fused


@pytest.mark.quick("rule-sharded", "count-ring")
@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
@pytest.mark.parametrize("what", ["rule", "dtype", "count"])
@on_ranks(3)
def test_mismatch_raises_on_every_rank_and_the_next_call_works(rank, what, algorithm):
    communicator = byzccl.Communicator(None, algorithm)
    odd = rank == 2
    dtype = torch.float64 if odd and what == "dtype" else torch.float32
    x = torch.ones(11 if odd and what == "count" else 10, dtype=dtype)
    rule = "mean" if odd and what == "rule" else "median"
    with pytest.raises(byzccl.MismatchError, match="rank 2"):
        communicator.all_reduce(x, rule).wait()
    y = vector(rank, 10)
    communicator.all_reduce(y, "median").wait()
    return y


@on_ranks(3)
def test_bound_raises_on_every_rank(rank):
    with pytest.raises(byzccl.InvalidArgument, match=r"krum needs n >= 2 f \+ 3, got n = 3"):
        byzccl.all_reduce(torch.ones(4), "krum(f=1)")
    with pytest.raises(ValueError, match="did you mean krum"):
        byzccl.all_reduce(torch.ones(4), "kurm(f=1)")
    with pytest.raises(byzccl.InvalidArgument, match="dtype"):
        byzccl.all_reduce(torch.ones(4, dtype=torch.int32), "mean")
    x = vector(rank, 4)
    byzccl.all_reduce(x, "median")
    return x


@on_ranks(5)
def test_groups(rank):
    low = dist.new_group([0, 1, 2])
    high = dist.new_group([3, 4])
    mine, members = (low, [0, 1, 2]) if rank < 3 else (high, [3, 4])
    other = high if rank < 3 else low
    x = vector(rank, 100)
    byzccl.all_reduce(x, "median", group=mine)
    stack = torch.stack([vector(r, 100) for r in members])
    assert torch.equal(x, byzccl.aggregate(stack, "median"))

    before = x.clone()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert byzccl.all_reduce(x, "median", group=other) is None
    assert len(caught) == 1 and "byzccl.all_reduce" in str(caught[0].message)
    assert torch.equal(x, before)
    with pytest.raises(byzccl.InvalidArgument, match="not a member"):
        byzccl.Communicator(other)


@pytest.mark.quick
@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
@on_ranks(3)
def test_reduce_and_reduce_scatter(rank, algorithm):
    n, d = dist.get_world_size(), 12
    communicator = byzccl.Communicator(None, algorithm)
    expected = byzccl.aggregate(torch.stack([vector(r, d) for r in range(n)]), "median")
    x = vector(rank, d)
    communicator.reduce(x, "median", dst=1).wait()
    assert torch.equal(x, expected if rank == 1 else vector(rank, d))
    out = torch.empty(d // n)
    communicator.reduce_scatter(out, vector(rank, d), "median").wait()
    assert torch.equal(out, expected.chunk(n)[rank])
    with pytest.raises(byzccl.InvalidArgument, match="n times"):
        communicator.reduce_scatter(out, vector(rank, d + 1), "median")


@pytest.mark.quick
@on_ranks(5)
def test_exchange_in_pieces_selects_once(rank):
    pieces = [vector(rank + 10 * i, 1000 + i) for i in range(3)]
    whole = torch.cat(pieces)
    communicator = byzccl.Communicator()
    exchange = communicator.begin("krum(f=1)")
    for piece in pieces:
        exchange.add(piece)
    report = exchange.finish().report()
    winner = int(report.weights.argmax())
    stack = [torch.cat([vector(r + 10 * i, 1000 + i) for i in range(3)]) for r in range(5)]
    assert byzccl.explain(torch.stack(stack), "krum(f=1)").weights.argmax().item() == winner
    assert torch.equal(torch.cat(pieces), stack[winner])
    assert whole.numel() == report.d


@pytest.mark.parametrize("turn", range(3))  # Repetitions make a race more likely to show.
@pytest.mark.parametrize("order", ["group first", "communicator first", "neither"])
@on_ranks(3, limit=15)
def test_teardown(rank, order, turn):
    x = vector(rank, 1000)
    byzccl.all_reduce(x, "median")
    communicator = byzccl.Communicator()
    communicator.all_reduce(x, "median").wait()
    if order == "communicator first":
        communicator.close()
        with pytest.raises(byzccl.Error, match="closed"):
            communicator.all_reduce(x, "median")
    if order != "neither":
        dist.destroy_process_group()
    del communicator


@on_ranks(2, init=False)
def test_a_group_that_is_made_again(rank, tmp_path):
    for turn in range(3):
        join_world(rank, 2, f"file://{tmp_path}/turn{turn}")
        x = torch.full((10,), 10.0 * turn + 2 * rank)
        byzccl.all_reduce(x, "mean")
        assert torch.equal(x, torch.full((10,), 10.0 * turn + 1))
        dist.destroy_process_group()


@pytest.mark.nightly
@on_ranks(2, limit=600)
def test_control_message_of_several_pieces_arrives_whole(rank):
    """A witness gets 16 bytes for each bucket, in a receive that was posted in advance."""
    buckets = 66_000
    x = torch.arange(buckets, dtype=torch.float32) + 2 * rank
    exchange = byzccl.Communicator(integrity="audited", audit_rate=0.0).begin("mean")
    for bucket in x.split(1):
        exchange.add(bucket)
    exchange.finish().wait()
    assert torch.equal(x, torch.arange(buckets) + 1.0)
