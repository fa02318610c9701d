# SPDX-License-Identifier: MIT
"""The process group backend with CUDA tensors, over torch's NCCL backend."""

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from gpu import NEEDS_NCCL, held_stream, on_gpus
from shards import batch, net

pytestmark = NEEDS_NCCL

N = 3


def median_group():
    options = byzccl.Options("median", assume_gradients=True)
    return dist.new_group(backend="byzccl", pg_options=options)


def test_sums_get_the_rule_and_all_else_is_forwarded():
    def body(rank):
        group = median_group()

        def own(dtype=torch.float32):
            return torch.full((6,), (1, 2, 100)[rank], dtype=dtype, device="cuda")

        for dtype, op, wanted in (
            (torch.float32, dist.ReduceOp.SUM, 6),
            (torch.bfloat16, dist.ReduceOp.AVG, 2),
            (torch.float32, dist.ReduceOp.MAX, 100),
            (torch.int64, dist.ReduceOp.SUM, 103),
        ):
            dist.all_reduce(x := own(dtype), op, group)
            assert x.tolist() == [wanted] * 6
        dist.reduce(x := own(), 1, group=group)
        assert torch.equal(x, torch.full_like(x, 6) if rank == 1 else own())
        dist.reduce_scatter_tensor(part := torch.empty(2, device="cuda"), own(), group=group)
        assert part.tolist() == [6, 6]
        dist.all_gather_into_tensor(x, own()[:2], group)
        assert x.tolist() == [1, 1, 2, 2, 100, 100]
        dist.barrier(group)

    on_gpus(N, body)


def test_ddp_gets_the_aggregate():
    def body(rank):
        ddp = DistributedDataParallel(net().cuda(), process_group=median_group())
        rows = []
        for seed, model in (*((r, net().cuda()) for r in range(N)), (rank, ddp)):
            model(batch(seed, 0).cuda()).square().mean().backward()
            rows.append(torch.cat([p.grad.flatten() for p in model.parameters()]))
        torch.testing.assert_close(rows[N], byzccl.aggregate(torch.stack(rows[:N]), "median"))

    on_gpus(N, body)


def test_a_collective_is_forwarded_only_after_the_earlier_sums_are_launched():
    """NCCL needs one launch order on all ranks. The first sum takes long, because it connects."""

    def body(rank):
        group = median_group()
        dist.broadcast(other := torch.ones(4, device="cuda"), 0, group)
        work = dist.all_reduce(torch.ones(4, device="cuda"), group=group, async_op=True)
        dist.broadcast(other, 0, group)
        assert work.get_future().done()
        work.wait()

    on_gpus(N, body)


def test_the_tensors_of_a_sum_that_nobody_waits_for_keep_their_memory():
    def body(rank):
        group = median_group()
        out = torch.empty(1000, device="cuda")

        def start():
            """The input is not contiguous, so the backend's own stream has to copy it."""
            rows = torch.full((1000, N), float(rank), device="cuda").t()
            work = dist.reduce_scatter_tensor(out, rows, group=group, async_op=True)
            return work.get_future(), rows.data_ptr()

        start()[0].wait()
        torch.cuda.synchronize()
        with held_stream():
            future, address = start()
            with torch.cuda.stream(torch.cuda.Stream()):
                future.wait()
                start()[0].wait()  # Now the backend's thread has dropped the first.
            others = [torch.empty(1000, N, device="cuda") for _ in range(20)]
            assert address not in [other.data_ptr() for other in others]
        torch.cuda.synchronize()
        assert out.tolist() == [3] * 1000

    on_gpus(N, body)


def test_a_planned_sum_does_not_wait_for_the_end_of_a_coalescing_region(monkeypatch):
    monkeypatch.setenv("BYZCCL_FUSED", "0")

    def body(rank):
        options = byzccl.Options("median", assume_gradients=True, planned=True)
        group = dist.new_group(backend="byzccl", pg_options=options)
        for _ in range(3):
            x = torch.full((6,), (1.0, 2.0, 100.0)[rank], device="cuda")
            with dist._coalescing_manager(group, device=x.device):
                dist.all_reduce(x, group=group)
            assert x.tolist() == [6] * 6

    on_gpus(N, body)
