# SPDX-License-Identifier: MIT
"""algorithm="sketched" among processes: in all_reduce, reduce_scatter, DDP and FSDP2."""

import os
import signal

import pytest
import torch
from lost_ranks import loss_of, model
from torch.nn.parallel import DistributedDataParallel

import byzccl
import replicas
import shards
from byzccl.attack import inject
from ranks import on_ranks, run

N, D = 5, 5005
DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
RULES = ("guarded_mean(f=1)", "clipped_mean(f=1)", "mda(f=1)", "krum(f=1)", "cge(f=1)")


def rows(dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """The last row is an outlier. Distances differ by far more than the error of a sketch."""
    x = torch.randn(N, D, generator=torch.Generator().manual_seed(1))
    return (x * torch.tensor([0.25, 1, 1.25, 1.5, 40]).unsqueeze(1)).to(dtype)


def assert_close(result: torch.Tensor, wanted: torch.Tensor) -> None:
    """The ring rounds after each of its additions."""
    error = max(16 * torch.finfo(wanted.dtype).eps, 1e-6 * (wanted.dtype != torch.float64))
    torch.testing.assert_close(result, wanted, rtol=error, atol=error)


def assert_same_bits(results: list[list[torch.Tensor]]) -> None:
    for other in results[1:]:
        assert all(torch.equal(a, b) for a, b in zip(results[0], other, strict=True))


def sketched(x: torch.Tensor, rule: str, **options) -> tuple[torch.Tensor, byzccl.Report]:
    x = x.clone()
    return x, byzccl.all_reduce(x, rule, async_op=True, algorithm="sketched", **options).report()


@pytest.mark.quick("none")
@pytest.mark.parametrize("integrity", ["none", "checked"])
def test_results_are_those_of_the_rule_with_the_same_bits_on_all_ranks(integrity):
    def body(rank):
        communicator, results = byzccl.Communicator(algorithm="sketched", integrity=integrity), []
        for dtype in DTYPES:
            x = rows(dtype)
            for rule in ("mean", *RULES):
                wanted = byzccl.aggregate(x, rule)
                result, report = sketched(x[rank], rule, integrity=integrity)
                assert report.algorithm == "sketched"
                if rule == "mean":  # partial sums with the outlier are large
                    assert_close(result / 16, wanted / 16)
                else:
                    assert_close(result, wanted)
                    part = torch.empty(D // N, dtype=dtype)
                    communicator.reduce_scatter(part, x[rank], rule).wait()
                    assert_close(part, wanted.view(N, -1)[rank])
                results.append(result)
        return results

    assert_same_bits(run(N, body, limit=60))


@pytest.mark.parametrize("last", [40, torch.nan])
@on_ranks(N)
def test_vectors_whose_distances_overflow_float32_are_decided_like_smaller_ones(rank, last):
    x, rule = rows(), "clipped_mean(f=1,centered=1)"
    x[-1] *= last / 40
    small, huge = x[rank].clone(), x[rank] * 2.0**90
    for each in small, huge:
        communicator = byzccl.Communicator(algorithm="sketched", sketch_seed=1)
        report = communicator.all_reduce(each, rule).report()
    torch.testing.assert_close(huge / 2.0**90, small)
    assert not report.failed and list(report.flagged) == [N - 1]


@pytest.mark.parametrize(("n", "huge"), [(5, 1), (5, 2), (4, 2), (2, 1)])
def test_huge_vectors_are_left_out_unless_most_are_huge(n, huge):
    """The others have the size that a loss scaler gives them."""

    def body(rank):
        x = rows()[0] * (1e30 if rank < huge else 1e4)
        result, report = sketched(x, f"clipped_mean(f={int(n > 2)},centered=1)")
        torch.testing.assert_close(result, rows()[0] * 1e4)
        assert list(report.broken) == list(range(huge))

    run(n, body)


@pytest.mark.parametrize("parts", [1, 2])
@on_ranks(6)
def test_checks_find_no_fault_in_buckets_that_overlap(rank, parts):
    """Unlike the transport of the C++ tests, Gloo completes a buffer only when it is awaited."""
    communicator = byzccl.Communicator(algorithm="sketched", integrity="checked", parts=parts)
    for rule, enforce in (("clipped_mean(f=1)", True), ("cge(f=1)", False)):
        buckets = [torch.full((D,), 8.0 + rank // parts * 0.5 + i) for i in range(3)]
        exchange = communicator.begin(rule, enforce=enforce)
        for bucket in buckets:
            exchange.add(bucket)
        assert not exchange.finish().report().healed
        for i, bucket in enumerate(buckets):
            assert_close(bucket, torch.full((D,), 8.0 + (6 // parts - 1) * 0.25 + i))


@on_ranks(3)
def test_a_seed_repeats_the_sketches_and_without_one_they_differ(rank):
    x = rows()[:3]

    def distances(seed):
        communicator = byzccl.Communicator(algorithm="sketched", sketch_seed=seed)
        return communicator.all_reduce(x[rank].clone(), "krum(f=0)").report().distances

    first = distances(7)
    torch.testing.assert_close(first, byzccl.explain(x, "krum(f=0)").distances, rtol=0.2, atol=0)
    assert torch.equal(first, distances(7)) and not torch.equal(first, distances(8))
    assert not torch.equal(distances(None), distances(None))


@on_ranks(3)
def test_what_sketches_cannot_do_is_refused_on_all_ranks_and_at_set_up():
    ddp, net = DistributedDataParallel(model()), shards.sharded()
    for rule in ("median", "trimmed_mean(f=1)", "bulyan(f=0)", "aksel(f=1)"):
        with pytest.raises(byzccl.InvalidArgument, match="ranks_per_voter"):
            sketched(torch.ones(4), rule)
        for wrapped in (ddp, net):
            with pytest.raises(byzccl.InvalidArgument, match="sketched"):
                byzccl.robustify(wrapped, rule, algorithm="sketched")
    with pytest.raises(byzccl.InvalidArgument, match="audited"):
        byzccl.robustify(ddp, algorithm="sketched", integrity="audited")
    for wrapped in (ddp, net):
        robust = byzccl.robustify(wrapped, algorithm="sketched")
        with pytest.raises(byzccl.InvalidArgument, match="sketched"):
            robust.rule = "median"
        assert robust.rule.startswith("clipped_mean")
    assert_close(sketched(torch.ones(4), "mean")[0], torch.ones(4))


@pytest.mark.quick
def test_ddp_trains_as_under_sharded_and_names_the_suspect():
    def train(rank, rule, **options):
        ddp = DistributedDataParallel(model(), bucket_cap_mb=0.001)
        with inject(tamper=lambda gradient: gradient.mul_(-1000 if rank == 4 else 1)):
            robust = byzccl.robustify(ddp, rule, **options)
        for step in range(4):
            ddp.zero_grad()
            loss_of(ddp, rank, step).backward()
        assert [suspect.rank for suspect in robust.suspects()] == [4]
        assert robust.excluded == (0, 0, 0, 0, 4)
        return shards.gradients(ddp)

    def body(rank):
        results = []
        for rule, options in (
            ("guarded_mean(f=1, threshold=1000)", {"weights": 1 + rank, "integrity": "checked"}),
            ("mda(f=1)", {"momentum": 0.5}),
            ("mda(f=1)", {"compress": "bf16"}),
        ):
            results.append(train(rank, rule, algorithm="sketched", **options))
            wanted = train(rank, rule, **options)
            error = 0.02 if "compress" in options else 1e-5
            assert (results[-1] - wanted).norm() < error * wanted.norm()
        return results

    assert_same_bits(run(N, body, limit=60))


@on_ranks(3)
def test_a_parameter_that_one_rank_uses_gets_its_gradient_from_the_first_step_on(rank):
    plain, guarded = (replicas.model(find_unused_parameters=True) for _ in range(2))
    robust = byzccl.robustify(guarded, "clipped_mean(f=1)", algorithm="sketched")

    def backward(ddp, rank, step):
        # Without labels the batches hardly differ, and the extra layer makes a true outlier.
        labels = replicas.batch(rank, 10 + step)[:, :3]
        (ddp(replicas.batch(rank, step), skip=rank != 1) - labels).square().mean().backward()

    torch.testing.assert_close(
        *(replicas.train(m, rank, 3, backward) for m in (plain, guarded)), atol=1e-6, rtol=1e-5
    )
    assert guarded.module.unused.weight.grad.any() and len(robust.report().buckets) > 1


@on_ranks(4)
def test_fsdp_leaves_out_a_rank_that_is_not_finite(rank):
    results = []
    for algorithm in ("sharded", "sketched"):
        net = shards.sharded()
        with inject(tamper=lambda gradient: gradient.mul_(torch.nan if rank == 1 else 1)):
            robust = byzccl.robustify(net, "mda(f=1)", algorithm=algorithm)
        shards.once(net, rank, 0)
        assert (robust.report().algorithm, robust.report().broken) == (algorithm, (1,))
        results.append(shards.gradients(net))
    torch.testing.assert_close(*results)


@on_ranks(3)
def test_buffers_and_replica_checks_take_exact_medians(rank):
    ddp = replicas.model()
    robust = byzccl.robustify(ddp, algorithm="sketched", robust_buffers=True)
    norm = ddp.module.norm
    norm.momentum = 0  # The forward pass keeps the agreed statistics.
    norm.running_mean.fill_([1.0, 2.0, 1e9][rank])
    ddp(replicas.batch(rank, 0)).sum().backward()
    assert norm.running_mean.eq(2).all()
    right = ddp.module.last.bias.detach().clone()
    ddp.module.last.bias.data.add_(rank == 1)
    assert [drift.rank for drift in robust.check_replicas()] == [1]
    assert torch.equal(ddp.module.last.bias, right)


@pytest.mark.parametrize("rule", ["guarded_mean(f=1, threshold=1000)", "mda(f=1)"])
def test_training_survives_a_lost_rank_as_under_sharded(rule):
    def train(algorithm):
        def body(rank):
            ddp = DistributedDataParallel(model(), bucket_cap_mb=0.001)
            with inject(tamper=lambda gradient: gradient.mul_(1000 if rank == 4 else 1)):
                robust = byzccl.robustify(ddp, rule, algorithm=algorithm, timeout=8, survive=True)
            for step in range(5):
                ddp.zero_grad()
                loss = loss_of(ddp, rank, step)
                if (rank, step) == (1, 3):
                    os.kill(os.getpid(), signal.SIGKILL)
                loss.backward()
            report = robust.report()
            assert (robust.lost, report.algorithm, report.weights[4]) == ((1,), algorithm, 0)
            assert robust.check_replicas() == ()
            return [shards.gradients(ddp)]

        return [result for result in run(N, body, lost={1}, limit=60) if result is not None]

    results = train("sketched")
    assert_same_bits(results)
    torch.testing.assert_close(results[0], train("sharded")[0])
