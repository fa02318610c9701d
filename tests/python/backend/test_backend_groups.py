# SPDX-License-Identifier: MIT
"""Tests the creation and teardown of "byzccl" process groups, and which of them are robust."""

import os
import subprocess
import sys
import time
import warnings
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import byzccl
from ranks import await_events, mark, on_ranks, run

N = 3
ROWS = torch.tensor([[1.0], [2.0], [torch.nan]]).expand(N, 20)


def summed(rank: int, group: dist.ProcessGroup | None = None) -> torch.Tensor:
    mine = ROWS[rank].clone()
    dist.all_reduce(mine, group=group)
    return mine


def is_robust(total: torch.Tensor) -> bool:
    return bool(total.isfinite().all())


def median_group(**given) -> dist.ProcessGroup:
    return dist.new_group(backend="byzccl", pg_options=byzccl.Options("median(f=1)"), **given)


def run_on(folder, backend, body, **given):
    """Like run(), but the default group uses `backend`."""

    def on_backend(rank):
        dist.init_process_group(
            backend,
            init_method=f"file://{folder}/store",
            rank=rank,
            world_size=N,
            timeout=timedelta(seconds=20),
            **given,
        )
        return body(rank)

    return run(N, on_backend, init=False)


@pytest.mark.parametrize("backend", ["byzccl", "cpu:byzccl", "cpu:byzccl,cuda:byzccl"])
def test_the_default_group(tmp_path, backend):
    def body(rank):
        ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(20, 1))
        ddp(ROWS[rank]).sum().backward()
        assert is_robust(ddp.module.weight.grad)
        with pytest.raises(byzccl.InvalidArgument, match="assume_gradients"):
            summed(rank)
        assert dist.get_backend_config() in (backend, "cpu:byzccl,cuda:byzccl")
        # Other groups inherit the backend, but not the rule.
        with pytest.warns(UserWarning, match="inherited the backend byzccl, but no rule"):
            group = dist.new_group()
        assert "inherited the backend" in byzccl._messages.unrecorded[-1].said  # for the run log
        assert not is_robust(summed(rank, group))
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            group = dist.new_group(pg_options=byzccl.Options("median(f=1)"))
            assert torch.equal(summed(rank, group), torch.full((20,), 2.0 * N))
            assert not is_robust(summed(rank, dist.new_group(pg_options=byzccl.Options(None))))

    run_on(tmp_path, backend, body)


@on_ranks(N)
def test_groups_beside_a_default_one_of_another_backend(rank):
    assert not is_robust(summed(rank))
    assert is_robust(summed(rank, dist.new_group(backend="byzccl")))

    mesh = init_device_mesh("cpu", (N,), mesh_dim_names=("dp",))
    assert not is_robust(summed(rank, mesh.get_group("dp")))
    options = byzccl.Options("median(f=1)")
    for override in ("byzccl", ("byzccl", options)):
        mesh = init_device_mesh(
            "cpu", (N,), mesh_dim_names=("dp",), backend_override={"dp": override}
        )
        assert is_robust(summed(rank, mesh.get_group("dp")))


@on_ranks(8)
def test_the_default_rule_tolerates_a_quarter_of_the_ranks(rank):
    mine = torch.full((20,), 1e6 if rank < 2 else float(rank))
    dist.all_reduce(mine, dist.ReduceOp.AVG, dist.new_group(backend="byzccl"))
    assert torch.equal(mine, torch.full((20,), 4.5))


@on_ranks(N)
def test_mistakes_are_reported_when_the_group_is_made():
    for options, said in (
        ({"rule": "krum(f=1)"}, "pg_options must be byzccl.Options, got dict"),
        (byzccl.Options("krum(f=1)"), "krum needs n >= "),
        (byzccl.Options(inner="byzccl"), "inner must name other backends"),
        (byzccl.Options(inner="cpu:other"), "inner must name backends"),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=said):
            dist.new_group(backend="byzccl", pg_options=options)
    with pytest.raises(byzccl.InvalidArgument, match="unknown rule"):
        byzccl.Options("krumm")
    with pytest.raises(byzccl.InvalidArgument, match="min_numel must be an integer"):
        byzccl.Options("krum(f=1)", min_numel="16")
    for collectives in ("reduce", ["all_reduce", "broadcast"], [7]):
        with pytest.raises(byzccl.InvalidArgument, match="collectives must be some of"):
            byzccl.Options("krum(f=1)", collectives=collectives)


@on_ranks(N)
def test_groups_made_of_a_group(rank):
    world = dist.new_group(backend="byzccl", pg_options=byzccl.Options("median"))
    part = world.split_group([0, 2], timeout=timedelta(seconds=7), group_name="part")
    assert (part is None) == (rank == 1)
    backend = world._get_backend(torch.device("cpu"))
    assert backend.options.group_name != "part"
    if part is not None:
        assert part.size() == 2 and part.rank() == rank // 2
        assert part._get_backend(torch.device("cpu")).options._timeout == timedelta(seconds=7)
        mine = torch.full((20,), 1.0 + rank)
        part.allreduce([mine]).wait()
        assert torch.equal(mine, torch.full((20,), 4.0))
        part.barrier().wait()


def test_a_region_of_coalesced_calls_waits_for_all_of_them():
    """The main backend coalesces, but the calls go to the other backend."""
    import torch.testing._internal.distributed.fake_pg

    def body(rank):
        options = byzccl.Options("median", inner="cpu:gloo,cuda:fake")
        group = dist.new_group(backend="byzccl", pg_options=options)
        device = torch.device("cpu")
        mine, others = ROWS[rank].clone(), torch.full((4,), float(rank))
        group._start_coalescing(device)
        group.allreduce([mine])
        group.broadcast([others])
        group._end_coalescing(device).wait()
        assert is_robust(mine) and torch.equal(others, torch.zeros(4))

    run(N, body)


@on_ranks(N)
def test_ranks_that_disagree_get_an_error_and_continue(rank):
    group = median_group()
    with pytest.raises(ValueError, match="20 from ranks 0, 1; 21 from rank 2") as raised:
        dist.all_reduce(torch.ones(21 if rank == 2 else 20), group=group)
    assert isinstance(raised.value, byzccl.MismatchError)
    assert is_robust(summed(rank, group))


@on_ranks(N, lost=[2], tcp=True)
def test_a_dead_rank_is_named(rank):
    group = median_group()
    summed(rank, group)
    if rank == 2:
        os._exit(1)
    start = time.monotonic()
    for _ in range(2):  # The second call fails too, because the group has failed.
        with pytest.raises(byzccl.TransportError) as raised:
            summed(rank, group)
        assert raised.value.suspects == (2,)
    future = group.allreduce([torch.ones(20)]).get_future()
    with pytest.raises(RuntimeError, match=r"TransportError: .*rank 2"):
        future.wait()
    assert time.monotonic() - start < 10


@on_ranks(N, tcp=True)
def test_a_rank_that_never_comes_is_named(rank):
    group = median_group(timeout=timedelta(seconds=4))
    if rank == 2:
        return await_events("failed0", "failed1")
    with pytest.raises(byzccl.TransportError) as raised:
        summed(rank, group)
    assert raised.value.suspects == (2,)
    mark(f"failed{rank}")


def summed_within(seconds: float, how: str, rank: int, group: dist.ProcessGroup) -> torch.Tensor:
    options = dist.AllreduceOptions()
    if how == "set_timeout":
        group.set_timeout(timedelta(seconds=seconds))
    else:
        options.timeout = timedelta(seconds=seconds)
    mine = ROWS[rank].clone()
    group.allreduce([mine], options).wait()
    return mine


@pytest.mark.parametrize("how", ["set_timeout", "in the call"])
@on_ranks(N)
def test_a_shorter_timeout_applies_after_the_first_sum(rank, how):
    group = median_group(timeout=timedelta(minutes=5))
    summed(rank, group)
    if rank == 2:
        return await_events("failed0", "failed1")
    with pytest.raises(byzccl.TransportError, match="within 2 s") as raised:
        summed_within(2, how, rank, group)
    assert raised.value.suspects == (2,)
    mark(f"failed{rank}")


@pytest.mark.parametrize("how", ["set_timeout", "in the call"])
@on_ranks(N)
def test_a_longer_timeout_applies_after_the_first_sum(rank, how):
    group = median_group()
    summed(rank, group)
    group.set_timeout(timedelta(seconds=0.3))
    if rank == 2:
        time.sleep(1)
    assert is_robust(summed_within(25, how, rank, group))


@pytest.mark.parametrize(
    "given", [{}, {"algorithm": "ring", "integrity": "checked"}, {"algorithm": "sketched"}], ids=str
)
@on_ranks(N)
def test_ranks_may_change_their_timeouts_at_different_calls(rank, given):
    options = byzccl.Options("guarded_mean(f=1)", **given)
    group = dist.new_group(backend="byzccl", pg_options=options)
    for step in range(6):
        total = summed_within(20 + step // (rank + 1), "in the call", rank, group)
        assert torch.equal(total, torch.full((20,), 1.5 * N))
        with pytest.raises(byzccl.MismatchError, match="20 from ranks 0, 1; 21 from rank 2"):
            dist.all_reduce(torch.ones(21 if rank == 2 else 20), group=group)


@on_ranks(N)
def test_the_first_sum_is_completed_when_its_group_is_destroyed(rank):
    group = median_group()
    dist.barrier()  # Gloo has connected all ranks
    mine = ROWS[rank].clone()
    work = dist.all_reduce(mine, group=group, async_op=True)
    dist.destroy_process_group(group)
    assert work.is_completed() and torch.equal(mine, torch.full((20,), 2.0 * N))


@pytest.mark.parametrize("end", ["destroy", "abort"])
@on_ranks(N)
def test_a_group_ends_whatever_is_under_way(rank, end):
    """Rank 0's first call waits for ranks that never make it, and then the group is destroyed."""
    group = median_group()
    dist.barrier()  # Gloo has connected all ranks
    work = None
    if rank == 0:
        work = dist.all_reduce(torch.ones(20), group=group, async_op=True)
        time.sleep(0.5)
    if end == "abort":
        group.abort()
    dist.destroy_process_group(group)
    if work is not None:
        with pytest.raises(byzccl.Error, match="ended before all its ranks had met"):
            work.wait()


@on_ranks(N)
def test_a_forked_process_gets_an_error(rank):
    group = median_group()
    summed(rank, group)
    pid = os.fork()
    if pid == 0:
        try:
            group.allreduce([torch.ones(20)])
        except byzccl.Error as error:
            os._exit(0 if "forked" in str(error) else 2)
        os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0


PROGRAM = """
import sys
import torch
import torch.distributed as dist
import byzccl

options = byzccl.Options("mean")
dist.init_process_group("byzccl", init_method=sys.argv[1], rank=0, world_size=1, pg_options=options)
ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(10, 10))
ddp(torch.ones(1, 10)).sum().backward()
print(ddp.module.bias.grad.sum().item())
"""


def test_a_program_may_end_without_destroying_its_group(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, f"file://{tmp_path}/store"],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.returncode, done.stdout) == (0, "10.0\n"), done.stderr
