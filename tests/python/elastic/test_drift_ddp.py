# SPDX-License-Identifier: MIT
"""Robust.check_replicas compares the replicas of a DDP at the given interval, and only then."""

import copy
import math
import pickle
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed._composable import replicate
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._collectives import reduction_sequence
from byzccl._monitor.replicas import drift, replica_checks, replica_parts
from byzccl.errors import Drift
from interrupts import Preempted
from ranks import on_ranks
from replicas import accumulating, batch, model, once

pytestmark = pytest.mark.fresh_ranks  # counted() patches its process.


def robustified(ddp: DistributedDataParallel) -> byzccl.ddp.Robust:
    return byzccl.ddp.robustify(ddp, "median")


def counted() -> list[tuple[Drift, ...]]:
    """Returns a list that receives the result of each later check in this process."""
    found = []
    check = drift.check

    def counting(*arguments):
        found.append(())
        found[-1] = check(*arguments)
        return found[-1]

    drift.check = counting
    return found


def parameters(ddp: DistributedDataParallel) -> torch.Tensor:
    return torch.cat([p.detach().double().flatten() for p in ddp.parameters()])


@on_ranks(3)
def test_every_so_many_steps(rank):
    ddp = model(broadcast_buffers=False)
    robust = robustified(ddp)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
    found = counted()
    assert robust.check_replicas(optimizer, every=3) == ()
    counts = []
    for step in range(8):
        if rank == 0:  # Only this rank evaluates, so no check may run.
            with torch.no_grad():
                ddp.eval()(batch(0, 99))
            ddp.train()
        optimizer.zero_grad()
        accumulating(ddp, rank, step)
        optimizer.step()
        counts.append(len(found))
        if step == 3 and rank == 1:
            ddp.module.last.bias.data += 1e-3
    assert counts == [1, 1, 1, 2, 2, 2, 3, 3]
    assert found[1] == () and found[2] == (Drift(1, "last.bias", 1),)
    assert robust.check_replicas(optimizer, every=0) == ()
    for step in range(4):
        once(ddp, rank, step)
    assert len(found) == 4
    return parameters(ddp)


@on_ranks(3)
def test_an_error_leaves_the_forward_pass_on_every_rank(rank):
    ddp = model()
    robust = robustified(ddp)
    robust.check_replicas(every=1, heal=False)
    once(ddp, rank, 0)
    if rank == 2:
        ddp.module.last.bias.data += 1
    with pytest.raises(byzccl.DriftError, match=r"rank 2 in last\.bias"):
        ddp(batch(rank, 1))
    robust.check_replicas()
    once(ddp, rank, 1)
    with pytest.raises(ValueError, match="every must not be negative"):
        robust.check_replicas(every=-1 if rank == 0 else 5)
    assert robust.check_replicas() == ()


@on_ranks(3)
def test_ignored_parameters_and_uneven_inputs(rank):
    """Ranks that have joined take no steps, so replicas must not be compared until Join ends."""
    net = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 1))
    net[1].weight.data.fill_(rank)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["1.weight"])
    ddp = DistributedDataParallel(net)
    robust = robustified(ddp)
    found = counted()
    robust.check_replicas(every=1)
    with Join([ddp]):
        for _ in range(2 + rank):
            ddp(torch.ones(2, 3)).sum().backward()
    assert found == [()]
    assert robust.check_replicas() == byzccl.check_replicas(ddp) == ()


@pytest.mark.parametrize("replicated", [True, False], ids=["replicate", "forward"])
@on_ranks(3)
def test_checks_and_the_watch_need_no_forward_hook(rank, replicated):
    net = torch.nn.Linear(2, 1)
    wrapped = replicate(net) if replicated else DistributedDataParallel(net)
    forward = wrapped if replicated else wrapped.forward
    robust = byzccl.robustify(wrapped)
    byzccl.watch(robust, policy="raise")
    robust.check_replicas(every=2)
    agreed = net.bias.item()
    net.bias.data += rank == 1
    for _ in range(3):
        net.zero_grad()
        forward(torch.full((1, 2), 1000.0 if rank == 2 else 1.0 + rank)).sum().backward()
    assert net.bias.item() == agreed
    with pytest.raises(byzccl.SuspectError, match="rank 2"):
        forward(torch.ones(1, 2))


@on_ranks(3)
def test_healed_numbers_are_exact(rank):
    agreed = {"weight_decay": 0.01, "seed": 2**62 + 1, "pair": [0.9, 2], "limit": math.inf}
    drifted = {"weight_decay": 0, "seed": 2**62, "pair": [True, 1], "limit": 3}
    ddp = DistributedDataParallel(torch.nn.Linear(2, 1))
    robust = robustified(ddp)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    (group,) = optimizer.param_groups
    group.update(drifted if rank == 2 else agreed)
    assert [found.rank for found in robust.check_replicas(optimizer)] == [2]
    assert repr({key: group[key] for key in agreed}) == repr(agreed)


@on_ranks(2)
def test_a_copy_is_not_checked(rank):
    ddp = model()
    robust = robustified(ddp)
    found = counted()
    robust.check_replicas(every=1)
    for twin in (copy.deepcopy(ddp), pickle.loads(pickle.dumps(ddp)), copy.copy(ddp)):
        robustified(twin)
        once(twin, rank, 0)
        once(twin, rank, 1)
    assert len(found) == 1
    once(ddp, rank, 0)
    once(ddp, rank, 1)
    assert len(found) == 2


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(2, limit=100)
def test_compiled():
    ddp = DistributedDataParallel(torch.nn.Linear(2, 1))
    robust = robustified(ddp)
    found = counted()
    robust.check_replicas(every=2)
    compiled = torch.compile(ddp, backend="eager")
    for _ in range(5):
        compiled(torch.ones(1, 2)).sum().backward()
    assert found == [()] * 3


PARTS = {
    Path(part.__file__).name for part in (drift, reduction_sequence, replica_checks, replica_parts)
}


def raising_once_at_each_line(reached: set[str]) -> Callable[..., Any]:
    """A tracer that raises Preempted at the first line of a check that is not among `reached`."""

    def trace(frame: FrameType, kind: str, argument: object) -> Any:
        name = Path(frame.f_code.co_filename).name
        if name not in PARTS:
            return None
        place = f"{name}:{frame.f_lineno}"
        if kind == "line" and place not in reached:
            reached.add(place)
            raise Preempted
        return trace

    return trace


@on_ranks(3, limit=100)
def test_an_exception_at_any_line_of_a_check(rank):
    """A simulated signal interrupts the drifting rank, and the next forward pass resumes."""
    ddp = DistributedDataParallel(torch.nn.Linear(2, 1))
    robust = robustified(ddp)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.01)
    robust.check_replicas(optimizer, every=1)
    x = torch.ones(1, 2)
    reached: set[str] = set()
    interrupted = [True]
    while interrupted[0]:
        ddp(x).sum().backward()
        if rank == 0:
            ddp.module.weight.data += 1
            optimizer.param_groups[0]["lr"] = 0.5
        interrupted = [False]
        try:
            if rank == 0:
                sys.settrace(raising_once_at_each_line(reached))
            ddp(x)
        except Preempted:
            interrupted = [True]
            sys.settrace(None)
            ddp(x)
        sys.settrace(None)
        assert optimizer.param_groups[0]["lr"] == 0.01
        dist.broadcast_object_list(interrupted, 0)
    assert len(reached) > 60 or rank != 0
    return parameters(ddp)
