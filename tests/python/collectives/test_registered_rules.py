# SPDX-License-Identifier: MIT
"""A rule of register_rule() among ranks."""

import pickle
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from own_rules import MISTAKES, everybody, krum, multi_krum, protect_after_a_missing_rule, vectors
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks

N = 5
ALGORITHMS = ("sharded", "ring", "sketched")


def reduced(communicator, x, rule, **keywords):
    x = x.clone()
    communicator.all_reduce(x, rule, **keywords).wait()
    return x


def options_of(algorithm):
    return {"algorithm": algorithm} | ({"sketch_seed": 1} if algorithm == "sketched" else {})


@pytest.mark.parametrize("integrity", ["none", "checked"])
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@on_ranks(N)
def test_it_gives_the_bits_of_the_librarys_and_fails_on_all_ranks(rank, algorithm, integrity):
    own, theirs = (byzccl.Communicator(**options_of(algorithm), integrity=integrity) for _ in "ab")
    x = vectors(dtype=torch.bfloat16)[rank]
    for rule, bad in (("{}krum(f=1)", 9.0), ("arc+nnm+{}multi_krum(f=1)", torch.nan)):
        x[0] = bad if rank == 1 else 0
        expected = reduced(theirs, x, rule.format(""))
        assert torch.equal(reduced(own, x, rule.format("own_")), expected)

    x = vectors()[rank]
    raises, text = MISTAKES["raises"]
    for function, bad, pattern in [
        (raises, range(N), f"own_odd failed on all ranks: .*{text}"),
        (raises, [0, 3], f"own_odd failed on ranks 0, 3: .*{text}"),
        (MISTAKES["short"][0], [4], "own_odd failed on rank 4: it returned 2 weights"),
        (everybody, [2], "own_odd gave different weights on rank 2 than on ranks 0, 1, 3, 4"),
    ]:
        byzccl.register_rule("own_odd")(function if rank in bad else krum)
        is_own = rank in bad and function is not everybody
        with pytest.raises(
            byzccl.InvalidArgument if is_own else byzccl.MismatchError, match=pattern
        ):
            own.all_reduce(x, "own_odd(f=1)").wait()
        assert torch.equal(x, vectors()[rank])
    assert reduced(own, x, "own_everybody(f=1)").allclose(vectors().mean(0), atol=1e-6)


@on_ranks(N, fresh=True)
def test_ranks_may_register_in_any_order_but_must_all_have_the_rule(rank):
    for name in ("first", "second") if rank % 2 else ("second", "first"):
        byzccl.register_rule(name)(krum if name == "first" else everybody)
    if rank != 3:
        byzccl.register_rule("late")(krum)
    x, group = vectors()[rank], dist.group.WORLD.group_name
    with pytest.raises(ValueError, match='unknown rule "late"'):
        byzccl.all_reduce(x, "late(f=1)")
    with pytest.raises(ValueError, match='unknown rule "late"'):
        torch.ops.byzccl.all_reduce(x, "late(f=1)", group)
    result = torch.ops.byzccl.all_reduce(x, "first(f=1)", group)
    assert torch.equal(result, byzccl.aggregate(vectors(), "krum(f=1)"))


@pytest.mark.parametrize("integrity", ["none", "audited"])
@on_ranks(6)
def test_the_ranks_of_all_voters_learn_of_a_failure(rank, integrity):
    communicator = byzccl.Communicator(ranks_per_voter=2, integrity=integrity)
    x = vectors(6)[rank]
    byzccl.register_rule("own_odd")(MISTAKES["nothing"][0] if rank == 3 else everybody)
    with pytest.raises(ValueError, match="own_odd failed on rank 3"):
        reduced(communicator, x, "own_odd(f=1)")
    assert reduced(communicator, x, "own_everybody(f=1)").allclose(vectors(6).mean(0), atol=1e-6)


def protected(rule, **options):
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(16, 4))
    return model, byzccl.robustify(model, rule, **options)


def trained(model, rank, steps=3):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(steps):
        optimizer.zero_grad()
        model(vectors(N, 16, seed=step)[rank] * (50 if rank == 4 else 1)).square().sum().backward()
        optimizer.step()
    return model.module.weight.detach()


@pytest.mark.parametrize(
    "options",
    [{}, {"against": "faults"}, {"against": "attackers"}, {"against": "faults", "enforce": False},
     {"algorithm": "ring", "survive": True}],
    ids=str,
)  # fmt: skip
@on_ranks(N)
def test_robustify_trains_with_it_and_reports_its_failure(rank, options):
    options = options | ({"history_seed": 1} if options.get("against") == "attackers" else {})
    byzccl.register_rule("own_odd")(multi_krum)
    (model, robust), (other, _) = (
        protected(f"{r}(f=1)", **options) for r in ("own_odd", "multi_krum")
    )
    assert torch.equal(trained(model, rank), trained(other, rank))
    robust.load_state_dict(pickle.loads(pickle.dumps(robust.state_dict())))
    assert robust.rule == "own_odd(f=1)"
    if rank == 2:
        byzccl.register_rule("own_odd")(MISTAKES["zeros"][0])
    with pytest.raises(Exception, match="own_odd failed on rank 2"):
        trained(model, rank, 1)


@pytest.mark.parametrize("layout", ["DDP", "FSDP2", "HSDP", "DDP and TP", "FSDP2 and TP"])
@on_ranks(4, fresh=True)
def test_robustify_fails_on_all_ranks_if_one_lacks_the_rule(rank, layout):
    model, mesh = torch.nn.Linear(4, 4, bias=False), None
    if layout == "HSDP" or "TP" in layout:
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "inner"))
    voters = 4 if mesh is None else 2
    if "TP" in layout:
        model, mesh = parallelize_module(model, mesh["inner"], ColwiseParallel()), mesh["dp"]
    if "DDP" in layout:
        model = DistributedDataParallel(model, device_mesh=mesh)
    else:
        fully_shard(model, mesh=mesh)
    robust = protect_after_a_missing_rule(partial(byzccl.robustify, model))
    model(torch.ones(4)).sum().backward()
    assert robust.report().weights.tolist() == [1 / voters] * voters


LEAVES_CALLS_BEHIND = """
import atexit, time

def late():  # It runs after the exit handlers of byzccl.
    try:
        byzccl.aggregate(torch.ones(3, 2), "slow(f=1)")
    except ValueError as error:
        print(error)

atexit.register(late)
import torch, torch.distributed as dist, byzccl

@byzccl.register_rule("slow")
def slow(distances, f):
    time.sleep(0.2)
    print("called")
    return [1] * len(distances)

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
pending = byzccl.all_reduce(torch.ones(4), "slow(f=0)", async_op=True)
"""


def test_python_exits_while_the_function_runs(tmp_path: Path):
    (tmp_path / "job.py").write_text(LEAVES_CALLS_BEHIND)
    done = subprocess.run(
        [sys.executable, tmp_path / "job.py"], capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr
    called, late = done.stdout.splitlines()
    assert called == "called" and late.endswith("because Python is exiting")
