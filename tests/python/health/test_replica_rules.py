# SPDX-License-Identifier: MIT
"""What checks say about the replicas of real jobs, and what they overwrite."""

from itertools import product

import pytest
import torch
import torch.distributed as dist
from probed import BAD, N, mlp, train
from torch.distributed.algorithms.join import Join
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import listen, on_ranks


def started(**options):
    ddp = DistributedDataParallel(mlp())
    robust = byzccl.robustify(ddp, against="faults", verify_every=3, **options)
    return ddp, robust, torch.optim.SGD(ddp.parameters(), 0.1), ddp.module[0].weight


def clean_and_damaged(checker):
    metrics = checker.metrics()
    return metrics["byzccl/last_clean_step"], metrics["byzccl/damaged_replicas"]


@on_ranks(N, limit=150)
def test_a_ranks_own_state_survives_the_repair_of_its_parameter(rank):
    for steps, placeholder in (1, 0.0), (9, 1.0):
        said, (ddp, robust, optimizer, weight) = listen(), started()
        own = {"shard": torch.full((3,), 7.0 if rank == BAD else placeholder)}
        own |= {"uneven": torch.ones(rank), "seed": torch.tensor(rank), f"of {rank}": torch.ones(1)}
        optimizer.state[weight] = state = {key: each.clone() for key, each in own.items()}
        train(ddp, steps, optimizer=optimizer)
        assert said == []
        weight.data[0, 0] += rank == BAD
        train(ddp, 14 - steps, optimizer=optimizer)
        assert clean_and_damaged(robust) == (12, 1) and len(said) == (rank == 0)
        assert all(state[key].equal(own[key]) for key in own)


@on_ranks(N, limit=150)
def test_damage_is_healed_again_after_a_split_has_ended(rank):
    said, (ddp, robust, optimizer, weight) = listen(), started(on_fault="warn")
    train(ddp, 3, optimizer=optimizer)
    weight.data += rank // 2 / 100
    train(ddp, 6, optimizer=optimizer)
    assert clean_and_damaged(robust) == (0, 0) and len(said) == (rank == 0)
    dist.broadcast(weight.data, 0)
    train(ddp, 3, optimizer=optimizer)
    weight.data[0, 0] += rank == BAD
    train(ddp, 5, optimizer=optimizer)
    assert clean_and_damaged(robust) == (15, 1)


@on_ranks(6, limit=150)
def test_ranks_with_empty_shards_confirm_a_difference_with_the_others(rank):
    """The odd ranks hold a part of only two of the six parameters."""
    torch.manual_seed(0)
    said, model = listen(), torch.nn.Sequential(*map(torch.nn.Linear, (4, 4, 1), (4, 1, 1)))
    torch.manual_seed(rank)
    fully_shard(model, mesh=init_device_mesh("cpu", (3, 2), mesh_dim_names=("replicate", "shard")))
    robust = byzccl.robustify(model, verify_every=3, timeout=20)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(14):
        for parameter in model[0].parameters() if step == 4 and rank == 3 else ():
            parameter.data.to_local().view(-1).numpy()[0] += 0.01
        optimizer.zero_grad()
        model(torch.randn(16, 4)).mean().backward()
        optimizer.step()
    assert clean_and_damaged(robust) == (12, 1) and len(said) == (rank == 0)


@on_ranks(N, limit=150)
def test_rounding_and_declared_parameters_stay_but_a_low_bit_is_healed(rank):
    ddp, robust, optimizer, weight = started(may_differ="module.5")
    train(ddp, 3, optimizer=optimizer)
    ddp.module[5].bias.data += (rank == 1) / 100
    weight.data.view(torch.int32)[0, 0] ^= int(rank == BAD)
    train(ddp, 3, optimizer=optimizer)
    if rank == 0:
        ddp.module[2].weight.detach().div_(0.9).mul_(0.9)
    train(ddp, 8, optimizer=optimizer)
    assert clean_and_damaged(robust) == (12, 0)
    assert [(x.rank, x.first) for x in robust.check_replicas()] == [(0, "2.weight"), (1, "5.bias")]


@on_ranks(N, limit=150)
def test_a_join_that_leaves_the_replicas_equal_causes_no_warning(rank):
    said, (ddp, robust, optimizer, _) = listen(), started()
    with Join([ddp]):
        train(ddp, 2 if rank == 0 else 7, optimizer=optimizer)
    train(ddp, 4, optimizer=optimizer)
    assert clean_and_damaged(robust) == (9, 0) and said == []


@on_ranks(3, limit=150)
def test_a_rank_without_memory_for_its_checksums_misses_one_check(rank):
    def fail(_):
        raise torch.OutOfMemoryError("out of memory")

    said, (ddp, robust, optimizer, _) = listen(), started()
    with pytest.MonkeyPatch.context() as patch:
        if rank == 1:
            patch.setattr("byzccl._monitor.sources.replica_comparison.values_of", fail)
        train(ddp, 3, optimizer=optimizer)
    assert clean_and_damaged(robust) == (-1, 0) and ("out of memory" in str(said)) == (rank == 0)
    train(ddp, 2, optimizer=optimizer)
    assert clean_and_damaged(robust) == (3, 0)


@on_ranks(N, limit=300)
def test_an_observer_is_silent_about_shards_also_if_the_first_steps_change_nothing(rank):
    said, mesh = listen(), init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    for layout, first_rate in product(["FSDP and TP", "HSDP", "ZeRO"], [0, 0.01]):
        model = mlp()[:3].append(torch.nn.LayerNorm(48))
        if layout == "ZeRO":
            model = DistributedDataParallel(model)
            optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)
        else:
            if layout != "HSDP":
                plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
                parallelize_module(model, mesh["tp"], plan)
            fully_shard(model, mesh=mesh if layout == "HSDP" else mesh["dp"])
            optimizer = torch.optim.AdamW(model.parameters())
        torch.manual_seed(rank // 2)
        with byzccl.verify(3) as verifier:
            for rate in (first_rate, 0.01):
                optimizer.param_groups[0]["lr"] = rate
                train(model, 4, lambda _, m=model: m(torch.randn(8, 16)).exp().mean(), optimizer)
        assert clean_and_damaged(verifier) == (6, 0) and said == [], layout


@pytest.mark.parametrize(
    ("mistake", "entry"),
    [*product(["unfrozen", "seeds"], ["robustify", "verify"]), ("unreduced", "verify")],
)
@on_ranks(3, limit=150)
def test_stated_replicas_that_were_never_equal_after_a_change_are_reported(rank, mistake, entry):
    net, said = mlp(seed=rank), listen()
    net[0].requires_grad_(mistake != "unfrozen")
    if mistake == "seeds":
        model = fully_shard(net, mesh=init_device_mesh("cpu", (3, 1), mesh_dim_names=("r", "s")))
    else:
        model = DistributedDataParallel(net)
    if entry == "verify":
        owner = closed = byzccl.verify(3)
    else:
        closed = (owner := byzccl.robustify(model, against="faults", verify_every=3)).watch
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for step in range(12):
        if step == 4:
            net.requires_grad_()
        train(net if mistake == "unreduced" else model, 1, optimizer=optimizer)
        dist.barrier()
    closed.close()
    assert clean_and_damaged(owner) == (3 if mistake == "unfrozen" else -1, 0)
    assert str(said).count("[replica") == str(said).count("[replicas-split]") == (rank == 0)


@on_ranks(N, limit=150)
def test_a_replica_that_makes_its_rank_a_suspect_is_healed_at_once(rank):
    ddp = DistributedDataParallel(mlp())
    robust = byzccl.robustify(ddp, against="faults", verify_every=100)
    optimizer = train(ddp, 5)
    if rank == BAD:
        ddp.module[0].weight.data[0, 0] = torch.nan
    train(ddp, 4, optimizer=optimizer)
    assert clean_and_damaged(robust) == (0, 1) and robust.check_replicas(optimizer) == ()


def load_other_values(ddp, optimizer, what):
    if what == "optimizer":
        optimizer.load_state_dict(train(mlp(seed=1), 2).state_dict())
    elif what == "data":
        for own, saved in zip(ddp.parameters(), mlp(seed=1).parameters(), strict=True):
            own.data.copy_(saved)
    elif what == "one tensor":
        ddp.module[5].load_state_dict({"bias": torch.ones(4)}, strict=False)
    else:
        ddp.module.load_state_dict(mlp(seed=1).state_dict())


@pytest.mark.parametrize("check", ["verify_every", "probe_every"])
@pytest.mark.parametrize("step", [0, 3])
@on_ranks(3, limit=150)
def test_what_only_one_rank_has_loaded_is_never_overwritten(rank, check, step):
    def trained(what, **options):
        ddp = DistributedDataParallel(mlp())
        robust = byzccl.robustify(ddp, "mean", **options)
        optimizer = train(ddp, step)
        if rank == 0:
            load_other_values(ddp, optimizer, what)
        train(ddp, 9, optimizer=optimizer)
        return [each.tolist() for each in ddp.parameters()], *clean_and_damaged(robust)

    for what in "model", "one tensor", "data", "optimizer":
        said = listen()
        values, clean, damaged = trained(what, **{check: 3})
        assert values == trained(what)[0] and clean <= step and damaged == 0, what
        assert ("[replica-changed]" in str(said)) == (rank == 0), what


@on_ranks(3, limit=150)
def test_damage_is_repaired_right_after_all_ranks_have_loaded_the_same(rank):
    ddp, robust, _, weight = started()
    optimizer = train(ddp, 0)
    for damages in 1, 2:
        for what in "model", "optimizer":
            load_other_values(ddp, optimizer, what)
        for each in (each for state in optimizer.state.values() for each in state.values()):
            dist.broadcast(each, 0)
        train(ddp, 1, optimizer=optimizer)
        weight.data[0, 0] += rank == BAD
        train(ddp, 8, optimizer=optimizer)
        assert clean_and_damaged(robust) == (9 * damages - 3, damages)
