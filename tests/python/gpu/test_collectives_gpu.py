# SPDX-License-Identifier: MIT
"""all_reduce of CUDA tensors over NCCL."""

import itertools
import os
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl import functional
from gpu import NEEDS_NCCL, held_stream, on_gpus, sized

pytestmark = NEEDS_NCCL

RULES = ("mean", "median", "krum(f=0)", "geometric_median", "nnm+trimmed_mean(f=1)")
SECONDS = timedelta(seconds=30)
LARGE = sized(1_000_003, 5003)


def vector(rank: int, d: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Returns the given rank's vector on the CPU. Every rank can compute it."""
    return torch.randn(d, generator=torch.Generator().manual_seed(rank)).to(dtype)


@pytest.mark.parametrize("n", [1, 4])
def test_bits_are_those_of_aggregate(n):
    """Results match aggregate on the GPU, and on the CPU for rules that use no distances."""

    def body(rank):
        sizes = sized((0, 1, 3, 5000, LARGE), (0, 3, LARGE))
        dtypes = torch.float32, torch.bfloat16
        for algorithm in ("sharded", "ring"):
            group = byzccl.Communicator(algorithm=algorithm, device="cuda", timeout=SECONDS)
            for d, dtype in itertools.product(sizes, dtypes):
                stack = torch.stack([vector(r, d, dtype) for r in range(n)])
                for rule in RULES if n >= 3 else RULES[:2]:
                    x = vector(rank, d, dtype).cuda()
                    report = group.all_reduce(x, rule).report()
                    assert torch.equal(x, byzccl.aggregate(stack.cuda(), rule)), (rule, d)
                    assert report.n == n and report.d == d
                    if rule in ("mean", "median"):
                        assert torch.equal(x.cpu(), byzccl.aggregate(stack, rule)), (rule, d)
                    elif d >= 5000:
                        assert report.excluded == byzccl.explain(stack, rule).excluded

    on_gpus(n, body)


@pytest.mark.parametrize("integrity", ["checked", "audited"])
def test_checks_change_no_bit(integrity):
    """The checksums computed on each device match those of its peers."""

    def body(rank):
        for algorithm in ("sharded", "ring"):
            group = byzccl.Communicator(
                algorithm=algorithm, device="cuda", integrity=integrity, timeout=SECONDS
            )
            for d, rule in itertools.product((1, LARGE), RULES):
                stack = torch.stack([vector(r, d) for r in range(4)]).cuda()
                x = stack[rank].clone()
                report = group.all_reduce(x, rule).report()
                assert torch.equal(x, byzccl.aggregate(stack, rule)), (rule, d)
                assert not report.healed

    on_gpus(4, body)


def test_the_other_calls():
    def body(rank):
        group = byzccl.Communicator(device="cuda", timeout=SECONDS)
        stack = torch.stack([vector(r, 3000) for r in range(3)])
        wanted = byzccl.aggregate(stack, "median").cuda()
        x = stack[rank].cuda()
        group.reduce(x, "median", 1).wait()
        assert torch.equal(x, wanted if rank == 1 else stack[rank].cuda())
        out = torch.empty(1000, device="cuda")
        group.reduce_scatter(out, stack[rank].cuda(), "median").wait()
        assert torch.equal(out, wanted[1000 * rank :][:1000])
        apart = torch.zeros(3000, 2, device="cuda")
        apart[:, 0] = stack[rank].cuda()
        group.all_reduce(apart[:, 0], "median").wait()
        assert torch.equal(apart[:, 0], wanted) and not apart[:, 1].any()

        sizes = (10, LARGE, 1, 3000)  # several buckets, one selection

        def pieces(of: int) -> list[torch.Tensor]:
            return [vector(10 * of + i, size) for i, size in enumerate(sizes)]

        parts = [part.cuda() for part in pieces(rank)]
        exchange = group.begin("krum(f=0)")
        for part in parts:
            exchange.add(part)
        exchange.finish().wait()
        whole = torch.stack([torch.cat(pieces(r)) for r in range(3)])
        assert torch.equal(torch.cat(parts).cpu(), byzccl.aggregate(whole, "krum(f=0)"))

    on_gpus(3, body)


def test_it_takes_the_order_of_streams():
    """The reduction follows the current stream's work, and the stream of wait() follows it."""

    def body(rank):
        d = LARGE
        wanted = byzccl.aggregate(torch.stack([vector(r, d) for r in range(3)]), "median").cuda()
        byzccl.all_reduce(torch.zeros(3, device="cuda"), "median")  # This sets up the communicator.
        source = vector(rank, d).cuda()
        torch.cuda.synchronize()
        side = torch.cuda.Stream()
        with torch.cuda.stream(side):
            x = torch.zeros(d, device="cuda")
            torch.cuda._sleep(200_000_000)
            x.copy_(source)
            pending = byzccl.all_reduce(x, "median", async_op=True)
        pending.wait()  # on the default stream
        out = x.clone()
        del x  # Its memory belongs to the side stream, which has not waited.
        with torch.cuda.stream(side):
            torch.full((d,), 7.0, device="cuda")
        assert torch.equal(out, wanted)

    on_gpus(3, body)


def test_the_host_does_not_wait_for_the_device():
    def body(rank):
        x = vector(rank, LARGE).cuda()
        for _ in range(2):  # This connects the ranks and loads the kernels.
            byzccl.all_reduce(x, "median")
        torch.cuda.synchronize()
        with held_stream():
            pending = byzccl.all_reduce(x, "median", async_op=True)
            pending.wait()
            assert not pending.is_completed()
        assert pending.report().n == 3
        assert pending.is_completed()

    on_gpus(3, body)


@pytest.mark.parametrize("planned", [False, True])
def test_a_future_orders_its_callbacks_and_the_stream_that_waits(planned):
    def body(rank):
        group = byzccl.Communicator(device="cuda", timeout=SECONDS, planned=planned)
        x, side = torch.zeros(200, device="cuda"), torch.cuda.Stream()

        def doubled(part, value):
            future = group.all_reduce(part.fill_(value * rank), "median").get_future()
            future = future.then(lambda done: done.value()[0].mul_(2))
            with torch.cuda.stream(side):
                return future.wait()

        for part in x[:100], x[::2]:
            for _ in range(2):  # This connects the ranks and loads the kernels.
                doubled(part, 1)
                torch.cuda.synchronize()
            with held_stream():
                out = doubled(part, 3)
                assert not side.query()
            with torch.cuda.stream(side):
                assert out.tolist() == [6] * 100
        if planned:
            with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
                out = group.all_reduce(x[:100], "median").get_future().wait()[0] + 1
            x.fill_(rank)
            graph.replay()
            assert out.tolist() == [2] * 100
            graph.reset()

    on_gpus(3, body)


def test_a_graph_is_captured_while_a_reduction_is_under_way():
    """The capture succeeds, and a call that it rejects does not release tensors still in use.

    By default, torch's capture mode forbids other threads, such as the communicator's, to query
    events.
    """

    def body(rank):
        x, y = vector(rank, LARGE).cuda(), torch.ones(1000, device="cuda")
        wanted = byzccl.aggregate(torch.stack([vector(r, LARGE) for r in range(2)]), "mean")
        group = byzccl.Communicator(device="cuda", timeout=SECONDS)
        group.all_reduce(x.clone(), "mean").wait()  # This connects the ranks and loads the kernels.
        graph, side, z = torch.cuda.CUDAGraph(), torch.cuda.Stream(), torch.zeros_like(y)
        torch.cuda.synchronize()
        with held_stream():
            pending = group.all_reduce(x, "mean")
            pending.wait()
            with torch.cuda.stream(side):
                graph.capture_begin()  # torch.cuda.graph() would synchronize first.
                torch.add(y, 1, out=z)
                time.sleep(0.2)
                with pytest.raises(byzccl.InvalidArgument, match="only with the option planned"):
                    group.all_reduce(x, "mean")
                assert not pending.is_completed()
                graph.capture_end()
        graph.replay()
        assert pending.report().n == 2 and torch.equal(x.cpu(), wanted)
        torch.cuda.synchronize()
        assert torch.equal(z, y + 1)
        group.all_reduce(x, "mean").wait()

    on_gpus(2, body)


def test_planned_calls_are_replayed_from_a_graph():
    def body(rank):
        group = byzccl.Communicator(device="cuda", timeout=SECONDS, planned=True)
        options = byzccl.Options("median", planned=True, assume_gradients=True)
        backend = dist.new_group(backend="byzccl", pg_options=options)
        x, y = torch.zeros(2, LARGE, device="cuda")

        def reduce():
            pending = group.all_reduce(x, "median")
            pending.wait()
            dist.all_reduce(y, group=backend)
            return pending

        reduce()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            pending = reduce()
        for step in (1, 2):
            y.copy_(x.fill_(step * rank))
            graph.replay()
            torch.cuda.synchronize()
            assert (x == step).all() and (y == 3 * step).all() and pending.report().step == step
        graph.reset()

    on_gpus(3, body)


def test_tensors_that_are_dropped_under_way():
    def body(rank):
        d = LARGE
        wanted = byzccl.aggregate(torch.stack([vector(r, d) for r in range(3)]), "median").cuda()
        group = byzccl.Communicator(device="cuda", timeout=SECONDS)
        source = vector(rank, d).cuda()
        for turn in range(sized(20, 5)):
            x = source.clone()
            pending = group.all_reduce(x, "median")
            dropped = group.all_reduce(source.clone(), "mean")
            del dropped
            torch.full((d,), float(turn), device="cuda")  # This would reuse freed memory.
            pending.wait()
            assert torch.equal(x, wanted)
        # A rank that ended with a reduction under way would abort those of the slower ranks.
        group.all_reduce(source, "mean").report()

    on_gpus(3, body)


def test_groups_of_any_backend_and_both_devices():
    def body(rank):
        nccl = dist.new_group(backend="nccl")
        stack = torch.stack([vector(r, 1000) for r in range(2)])
        wanted = byzccl.aggregate(stack, "mean")
        for group in (nccl, None):
            for device in ("cuda", "cpu"):
                x = stack[rank].to(device)
                byzccl.all_reduce(x, "mean", group)
                assert torch.equal(x.cpu(), wanted)
        out = functional.all_reduce(stack[rank].cuda(), "mean", nccl)
        assert torch.equal(out.cpu(), wanted)
        compiled = torch.compile(
            lambda x: functional.all_reduce(x, "mean") + 1, fullgraph=True, backend="aot_eager"
        )
        assert torch.equal(compiled(stack[rank].cuda()).cpu(), wanted + 1)

    on_gpus(2, body)


def test_mistakes():
    def body(rank):
        with pytest.raises(byzccl.MismatchError, match=r"cpu on \[0\]; cuda on \[1, 2\]"):
            byzccl.Communicator(device="cpu" if rank == 0 else "cuda", timeout=SECONDS)
        group = byzccl.Communicator(device="cuda", timeout=SECONDS)
        with pytest.raises(byzccl.MismatchError, match="rank 1"):
            group.all_reduce(torch.ones(9, device="cuda"), "mean" if rank == 1 else "median").wait()
        if rank == 1:
            own = f"cuda:{torch.cuda.current_device()}"
            with pytest.raises(byzccl.InvalidArgument, match=f"must be on {own}, is on cpu"):
                group.all_reduce(torch.ones(9), "mean")
        else:
            with pytest.raises(byzccl.MismatchError, match="rank 1"):
                group.all_reduce(torch.ones(9, device="cuda"), "mean").wait()
        x = torch.ones(9, device="cuda")
        with pytest.raises(byzccl.InvalidArgument, match="only with the option planned"):  # noqa: SIM117
            with torch.cuda.graph(torch.cuda.CUDAGraph()):
                group.all_reduce(x, "mean")
        group.all_reduce(x, "mean").wait()
        assert torch.equal(x.cpu(), torch.ones(9))
        with (
            pytest.raises(byzccl.InvalidArgument, match="delay_ms"),
            byzccl.attack.inject(delay_ms=1),
        ):
            byzccl.Communicator(device="cuda", timeout=SECONDS)

    on_gpus(3, body)


def test_a_rank_that_dies_is_reported():
    def body(rank):
        group = byzccl.Communicator(device="cuda", timeout=timedelta(seconds=5))
        x = torch.ones(LARGE, device="cuda")
        group.all_reduce(x, "mean").wait()
        torch.cuda.synchronize()
        if rank == 2:
            os._exit(1)
        start = time.monotonic()

        def three_times() -> None:
            for _ in range(3):
                group.all_reduce(x, "mean").report()

        with pytest.raises(byzccl.TransportError) as caught:
            three_times()
        assert time.monotonic() - start < 25
        assert 2 in caught.value.suspects

    on_gpus(3, body, lost=(2,))


@pytest.mark.parametrize(
    ("algorithm", "integrity", "rule"),
    [
        ("sharded", "audited", "arc+nnm+geometric_median(f=1)"),
        ("ring", "none", "mda(f=1)"),
        ("sketched", "none", "mda(f=1)"),
    ],
)
def test_the_history_filter_decides_as_on_the_cpu(algorithm, integrity, rule):
    def body(rank):
        communicator = byzccl.Communicator(algorithm=algorithm, integrity=integrity, device="cuda")
        history, on_cpu = byzccl.HistoryFilter(), byzccl.HistoryFilter()
        for step in range(6):
            rows = torch.randn(3, 600, generator=torch.Generator().manual_seed(step)).bfloat16()
            rows[1] = 2
            x = rows[rank].cuda()
            pending = communicator.all_reduce(x, rule, history_filter=history)
            pending.wait()
            assert torch.equal(x.cpu(), on_cpu.aggregate(rows, rule))
            assert pending.report().filtered == on_cpu.report.filtered
        return on_cpu.report.filtered

    assert on_gpus(3, body) == [(1,)] * 3


@pytest.mark.parametrize("planned", [False, True])
def test_a_later_handle_completes_a_tensor_for_the_stream_that_waits(planned):
    def body(rank):
        group = byzccl.Communicator(device="cuda", timeout=SECONDS, planned=planned)
        x, side = torch.zeros(20, 10, device="cuda").t(), torch.cuda.Stream()
        later = torch.zeros(5, dtype=torch.complex64, device="cuda")

        def reduce_both(value):
            first = group.all_reduce(x.fill_(value * rank), "median")
            return first, group.all_reduce(later.fill_(value * rank * 1j), "median")

        for _ in range(2):  # This connects the ranks and loads the kernels.
            assert reduce_both(1)[1].wait(SECONDS)
            assert x.eq(1).all() and later.tolist() == [1j] * 5
        with held_stream():
            first, second = reduce_both(3)
            second.wait()
            with torch.cuda.stream(side):
                first.wait()
            assert not side.query()
        with torch.cuda.stream(side):
            assert x.eq(3).all()

    on_gpus(3, body)
