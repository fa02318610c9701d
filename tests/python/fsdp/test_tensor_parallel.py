# SPDX-License-Identifier: MIT
"""With tensor parallelism beside FSDP2 or HSDP, the ranks of a replica share one vote."""

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed._composable.replicate_with_fsdp import replicate
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate, Shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)

import byzccl
from byzccl.attack import inject
from ranks import on_ranks, run
from shard_modes import MODES
from shards import WIDTH, gradients, net, once, sharded, shards, train, unreduced

REPLICATED = ("2.bias", "3.weight", "3.bias")
"""The first is a replicated DTensor, and tensor parallelism leaves the others alone."""


def mesh_of(*sizes: int) -> DeviceMesh:
    return init_device_mesh(
        "cpu", sizes, mesh_dim_names=("replicate", "shard", "tp")[-len(sizes) :]
    )


def split(mesh: DeviceMesh) -> torch.nn.Sequential:
    """Splits the hidden layer of 9 units, so the shards of two ranks differ in size."""
    plan = {"0": ColwiseParallel(use_local_output=False), "2": RowwiseParallel()}
    return parallelize_module(net(), mesh["tp"], plan)


def model_on(mesh: DeviceMesh, **options) -> torch.nn.Module:
    return sharded(split(mesh), mesh=mesh[mesh.mesh_dim_names[:-1]], **options)


def assert_copies_are_equal(model: torch.nn.Module, mesh: DeviceMesh) -> None:
    own = [model.get_parameter(name).to_local().tolist() for name in REPLICATED]
    copies = [None, None]
    dist.all_gather_object(copies, own, group=mesh.get_group("tp"))
    assert copies[0] == copies[1]


def assert_mean_is_torchs(make, seed: int, backward=once, tolerance: float = 1e-5) -> None:
    plain, model = make(), make()
    robust = byzccl.robustify(model, "mean")
    ours, theirs = train(model, seed, 2, backward), train(plain, seed, 2, backward)
    torch.testing.assert_close(ours, theirs, rtol=tolerance, atol=tolerance)
    assert robust.report().n == 2


@pytest.mark.parametrize("sizes", [(2, 2), (2, 2, 2)], ids=["fsdp", "hsdp"])
def test_a_step_with_the_mean_equals_torchs_own(sizes):
    def body(rank):
        mesh = mesh_of(*sizes)
        for name in ("reduced in bfloat16", "several batches, reduced once"):
            mode = MODES[name]
            assert_mean_is_torchs(
                lambda mode=mode: model_on(mesh, **mode.options),
                rank // 2,
                mode.backward,
                mode.tolerance,
            )

        def partly_trained():
            """The buffers lack a frozen and an unused parameter, and HSDP cannot wait for one."""
            model = split(mesh)
            model[0].weight.requires_grad_(False)
            model.unused = torch.nn.Parameter(torch.ones(5))
            model = sharded(model, mesh=mesh[mesh.mesh_dim_names[:-1]])
            model[2].bias.register_post_accumulate_grad_hook(lambda _: None)
            return model

        assert_mean_is_torchs(partly_trained, rank // 2)

    run(2 ** len(sizes), body, limit=90)


@on_ranks(4, limit=60)
def test_replicate_and_sequence_parallelism_on_a_mesh_that_begins_with_tp(rank):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("tp", "dp"))

    def normed():
        torch.manual_seed(3)
        layers = torch.nn.Linear(WIDTH, 6), torch.nn.LayerNorm(6), torch.nn.Linear(6, 4)
        plan = {
            "0": RowwiseParallel(input_layouts=Replicate(), output_layouts=Shard(0)),
            "1": SequenceParallel(sequence_dim=0),
            "2": ColwiseParallel(input_layouts=Shard(0), output_layouts=Replicate()),
        }
        return parallelize_module(torch.nn.Sequential(*layers), mesh["tp"], plan)

    assert_mean_is_torchs(lambda: fully_shard(normed(), mesh=mesh["dp"]), rank % 2)
    assert_mean_is_torchs(lambda: replicate(normed(), mesh=mesh["dp"]), rank % 2)


@pytest.mark.parametrize("sizes", [(3, 2), (3, 1, 2)], ids=["fsdp", "hsdp"])
@pytest.mark.parametrize("integrity", ["none", "audited"])
@on_ranks(6, limit=60)
def test_distances_are_those_of_whole_gradients(rank, sizes, integrity):
    """They would be larger if a replicated parameter counted once for each rank."""
    rule = "krum(f=0)"
    mesh = mesh_of(*sizes)
    model = fully_shard(split(mesh), mesh=mesh[mesh.mesh_dim_names[:-1]])
    robust = byzccl.robustify(model, rule, integrity=integrity)
    once(model, rank // 2, 0)
    rows = unreduced(3)
    local, report = byzccl.explain(rows, rule), robust.report()
    assert torch.equal(report.weights, local.weights)
    torch.testing.assert_close(report.distances, local.distances, rtol=1e-5, atol=0)
    torch.testing.assert_close(gradients(model), byzccl.aggregate(rows, rule))
    return report.distances.tolist()


@pytest.mark.parametrize("sizes", [(3, 2), (3, 1, 2)], ids=["fsdp", "hsdp"])
@on_ranks(6, limit=60)
def test_a_bad_rank_is_stopped_and_its_replica_named(rank, sizes):
    mesh = mesh_of(*sizes)
    for rule, algorithm in (
        ("guarded_mean(f=1)", "sketched"),
        ("median", "sharded"),
    ):
        model = model_on(mesh)
        with inject(tamper=(lambda gradient: gradient.mul_(-1e4)) if rank == 3 else None):
            robust = byzccl.robustify(model, rule, algorithm=algorithm)
        if rank == 3:  # A faulty copy must not be mistaken for an unsupported model.
            model[3].register_forward_hook(lambda _module, _input, output: 2 * output)
        train(model, rank // 2, 3)
        assert gradients(model).norm() < 2
        assert_copies_are_equal(model, mesh)
        if rule != "median":
            assert robust.excluded[1] == robust.state_dict()["steps"]
            assert str(*robust.suspects()).startswith("replica 1 (ranks 2 to 3 on ")


@pytest.mark.parametrize("sizes", [(3, 2), (3, 1, 2)], ids=["fsdp", "hsdp"])
@on_ranks(6, limit=60)
def test_a_resume_continues_with_the_same_bits(rank, sizes, tmp_path):
    mesh = mesh_of(*sizes)

    def start():
        model = model_on(mesh)
        with inject(tamper=(lambda gradient: gradient.mul_(-50)) if rank == 3 else None):
            return model, byzccl.robustify(model, "guarded_mean(f=1)")

    model, robust = start()
    train(model, rank // 2, 2)
    dcp.save(model.state_dict(), checkpoint_id=tmp_path)
    counts = robust.state_dict()
    resumed, again = start()
    dcp.load(state := resumed.state_dict(), checkpoint_id=tmp_path)
    resumed.load_state_dict(state)
    again.load_state_dict(counts)
    for each in (model, resumed):
        train(each, 10 + rank // 2, 2)
    torch.testing.assert_close(shards(resumed), shards(model), rtol=0, atol=0)
    assert again.excluded == robust.excluded and again.excluded[1] >= 4


@on_ranks(4)
def test_a_mismatch_is_raised_on_all_and_the_next_step_begins_cleanly(rank):
    model = model_on(mesh_of(2, 2))
    robust = byzccl.robustify(model, "median" if rank else "mean")
    with pytest.raises(byzccl.MismatchError):
        once(model, rank // 2, 0)
    robust.rule = "mean"
    train(model, rank // 2, 1)
    assert robust.error is None and gradients(model).isfinite().all()


@on_ranks(4)
def test_split_layers_may_have_a_smaller_mesh_than_the_rest(rank):
    mesh = mesh_of(2, 2)
    plain, model = split(mesh), split(mesh)
    for each in (plain, model):
        for layer in (each[0], each[2]):
            fully_shard(layer, mesh=mesh["shard"])
        fully_shard(each)
    robust = byzccl.robustify(model, "mean")
    torch.testing.assert_close(train(model, rank // 2, 2), train(plain, rank // 2, 2))
    assert {name: each.n for name, each in robust.reports().items()} == {"": 4, "0": 2, "2": 2}


@on_ranks(4)
def test_refusals(rank):
    mesh = mesh_of(2, 2)

    def refused(model, says, **options):
        with pytest.raises(byzccl.InvalidArgument, match=says):
            byzccl.robustify(model, "mean", **options)

    refused(model_on(mesh), "mesh cannot be combined with tensor parallelism", mesh=mesh)
    by_hand = split(mesh)
    by_hand.own = torch.nn.Parameter(torch.ones(2 + 2 * (rank % 2)))
    refused(sharded(by_hand, mesh=mesh["shard"]), "they count as copies")
    unequal = split(mesh)
    unequal[3].weight.data.mul_(1 + rank % 2)
    byzccl.robustify(sharded(unequal, mesh=mesh["shard"]), "mean")
    for step in range(2):
        with pytest.raises(byzccl.InvalidArgument, match="their gradients differ"):
            once(unequal, rank // 2, step)
    descending = DeviceMesh("cpu", [[1, 0], [3, 2]], mesh_dim_names=("shard", "tp"))
    refused(model_on(descending), "must ascend")
