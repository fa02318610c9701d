# SPDX-License-Identifier: MIT
"""Under HSDP each replica is one voter, although its shards are spread over several ranks."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed._composable.replicate_with_fsdp import replicate
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard

import byzccl
from byzccl.attack import inject
from byzccl.fsdp._hsdp import Replicas
from ranks import on_ranks, run
from shard_modes import MODES, compare, model_of
from shards import WIDTH, batch, gradients, mesh_of, net, once, sharded, shards, train, unreduced


@on_ranks(4, limit=60)
def test_by_the_hook_where_fsdp_knows_nothing_of_replicas(rank):
    mesh = mesh_of(2, 2)
    for name in ("plain", "reduced in bfloat16", "several batches, reduced once"):
        compare(name, rank, mesh, mesh["shard"])


@on_ranks(4, limit=60)
def test_a_stage_may_have_ranks_that_are_in_different_numbers_of_groups(rank):
    mesh = init_device_mesh("cpu", (2, 2, 1), mesh_dim_names=("stage", "replicate", "shard"))
    dist.new_group([0, 2])
    compare("plain", rank, mesh["replicate", "shard"])


class Levels(torch.nn.Module):
    """Each call uses one of the scales, so FSDP reduces other parameters after each."""

    def __init__(self):
        super().__init__()
        self.shared = torch.nn.Linear(WIDTH, WIDTH)
        self.scales = torch.nn.ParameterList(torch.ones(WIDTH) for _ in range(2))

    def forward(self, x, level):
        return self.shared(x) * self.scales[level]


class Looped(torch.nn.Module):
    def __init__(self, mesh):
        super().__init__()
        torch.manual_seed(3)
        self.first = torch.nn.Linear(WIDTH, WIDTH)
        self.block = fully_shard(Levels(), mesh=mesh)

    def forward(self, x):
        return self.block(self.block(self.first(x), 0), 1)


@on_ranks(4)
def test_a_group_that_is_reduced_in_parts_accumulates(rank):
    mesh = mesh_of(2, 2)
    plain, model = (fully_shard(Looped(mesh), mesh=mesh) for _ in range(2))
    byzccl.robustify(model, "mean")
    for each in (plain, model):
        once(each, rank, 0)
        once(each, rank, 1)
    torch.testing.assert_close(gradients(model), gradients(plain))


def votes() -> torch.Tensor:
    """Returns each replica's gradient [n, d] in the first step, the mean over its two ranks."""
    return unreduced(dist.get_world_size()).unflatten(0, (-1, 2)).mean(1)


@pytest.mark.quick
def test_a_replica_is_judged_whole():
    """Each step has one selection, although three parameter groups each span two ranks."""
    rule = "krum(f=0)"

    def body(rank):
        model = sharded(mesh=mesh_of(3, 2))
        robust = byzccl.robustify(model, rule)
        once(model, rank, 0)
        stack = votes()
        local, report = byzccl.explain(stack, rule), robust.report()
        assert report.n == 3 and torch.equal(report.weights, local.weights)
        torch.testing.assert_close(report.distances, local.distances)
        torch.testing.assert_close(gradients(model), byzccl.aggregate(stack, rule))
        assert robust.reports().keys() == {""} and robust.state_dict()["steps"] == 1
        return report.distances.tolist(), [s.tolist() for s in shards(model)]

    results = run(6, body)
    assert all(distances == results[0][0] for distances, _ in results)
    for rank in range(2, 6):  # The replicas are bitwise identical.
        assert results[rank][1] == results[rank % 2][1]


def test_in_the_launch_order_of_a_gpu_each_gradient_is_sent_before_fsdp_continues(monkeypatch):
    monkeypatch.setattr("byzccl.fsdp._hsdp._keeps_launch_order", lambda gradient: True)
    send, sent = Replicas._send, []

    def counted(replicas, held):
        send(replicas, held)
        sent.append(replicas._communicator.bytes_sent)

    monkeypatch.setattr(Replicas, "_send", counted)

    def body(rank):
        model = sharded(mesh=mesh_of(2, 2))
        byzccl.robustify(model, "mean")
        once(model, rank, 0)
        assert len(sent) > 2 and sent == sorted(set(sent))
        torch.testing.assert_close(gradients(model), votes().mean(0))

    run(4, body)


@on_ranks(3)
def test_replicate_without_shards(rank):
    """Tests torch's FSDP-based successor to DDP."""
    plain, model = replicate(net()), replicate(net())
    byzccl.robustify(model, "mean")
    for each in (plain, model):
        once(each, rank, 0)
    torch.testing.assert_close(gradients(model), gradients(plain))


@on_ranks(2)
def test_one_selection_despite_reentrant_checkpoints_and_frozen_dtypes(rank):
    mesh = mesh_of(2, 1)
    mixed = net()
    mixed[0].base = torch.nn.Parameter(torch.zeros(4).bfloat16(), requires_grad=False)
    for model in (
        model_of(MODES["recomputed by a reentrant pass"], mesh),
        sharded(mixed, mesh=mesh),
    ):
        robust = byzccl.robustify(model, "mean")
        train(model, rank, 2)
        assert robust.state_dict()["steps"] == 2


@on_ranks(6, limit=60)
def test_a_mesh_whose_ranks_do_not_ascend(rank):
    mesh = DeviceMesh("cpu", [[0, 3], [1, 4], [2, 5]], mesh_dim_names=("replicate", "shard"))
    compare("plain", rank, mesh)
    model = sharded(mesh=mesh)
    with inject(tamper=(lambda gradient: gradient.mul_(-50)) if rank == 4 else None):
        robust = byzccl.robustify(model, "guarded_mean(f=1)")
    train(model, rank, 3)
    assert robust.excluded == (0, 3, 0)
    assert str(*robust.suspects()).startswith("replica 1 (ranks 1, 4 on ")


@on_ranks(3)
def test_gradients_that_cannot_wait_are_selected_by_parameter_group(rank, caplog):
    """An optimizer in the backward pass reads each gradient at once."""
    plain, model = sharded(mesh=mesh_of(3, 1)), sharded(mesh=mesh_of(3, 1))
    robust = byzccl.robustify(model, "mean")
    for each in (plain, model):
        for parameter in each.parameters():
            parameter.register_post_accumulate_grad_hook(lambda p: p.data.sub_(p.grad, alpha=0.1))
        once(each, rank, 0)
    assert robust.reports().keys() == {"", "0", "2"}
    assert caplog.text.count("because a post-accumulate-grad hook") == 1
    torch.testing.assert_close(list(model.parameters()), list(plain.parameters()))


def test_manual_finalization():
    """With torch 2.15's manual finalization, the last reductions run outside a backward pass."""
    if not hasattr(FSDPModule, "set_manual_backward_finalization"):
        pytest.skip(f"torch {torch.__version__} has no manual finalization")

    def backward(model, seed, step):
        model.set_manual_backward_finalization(True)
        for part in range(2):
            model.set_requires_gradient_sync(part == 1)
            once(model, seed + 10 * part, step)
        model.finalize_backward()

    def body(rank):
        mesh = mesh_of(2, 2)
        plain, model = sharded(mesh=mesh), sharded(mesh=mesh)
        byzccl.robustify(model, "mean")
        ours, theirs = train(model, rank, 2, backward), train(plain, rank, 2, backward)
        torch.testing.assert_close(ours, theirs)

    run(4, body)


def test_the_stream_is_recorded_that_reads_the_buffer():
    """Without record_stream, torch before 2.15 reuses memory that this reduction still reads.

    tests/python/gpu/test_fsdp_gpu.py tests this with a real delay.
    """
    selections = mock.Mock()
    buffer = mock.Mock(is_cuda=True)
    buffer.record_stream.side_effect = lambda stream: selections.begin.assert_not_called()
    with mock.patch.object(torch.cuda, "current_stream") as current_stream:
        replicas = Replicas(mock.Mock(), selections, mock.Mock())
        replicas.reduce(mock.Mock(parameters=[]), buffer)
    buffer.record_stream.assert_called_once_with(current_stream.return_value)
    current_stream.assert_called_with(buffer.device)


@on_ranks(6, lost={3})
def test_a_rank_that_dies_is_named_by_the_other_replicas(rank):
    """The other rank of its replica may get the error from FSDP instead."""
    model = sharded(mesh=mesh_of(3, 2), reshard_after_forward=False)
    robust = byzccl.robustify(model, "median", timeout=10)
    once(model, rank, 0)
    loss = model(batch(rank, 1)).square().mean()
    if rank == 3:
        os._exit(1)
    error = RuntimeError if rank == 2 else byzccl.TransportError
    with pytest.raises(error, match="" if rank == 2 else "rank") as caught:
        loss.backward()
    if rank != 2:
        assert 3 in caught.value.suspects and robust.error is caught.value


@on_ranks(4)
def test_refusals():
    mesh = mesh_of(2, 2)
    with pytest.raises(byzccl.InvalidArgument, match="n = 2, f = 1"):
        byzccl.robustify(sharded(mesh=mesh), "guarded_mean(f=1)")
    model = sharded(mesh=mesh["shard"])
    other = DeviceMesh("cpu", [[0, 2], [1, 3]], mesh_dim_names=("replicate", "shard"))
    with pytest.raises(byzccl.InvalidArgument, match="but the mesh has replicas on"):
        byzccl.fsdp.robustify(model, "mean", mesh=other)
    with pytest.raises(byzccl.InvalidArgument, match="two dimensions"):
        byzccl.fsdp.robustify(model, "mean", mesh=mesh["shard"])


def test_a_mesh_of_a_wrong_type():
    with pytest.raises(
        byzccl.InvalidArgument, match="mesh must be a DeviceMesh or None, got tuple"
    ):
        byzccl.fsdp.robustify(torch.nn.Linear(1, 1), mesh=(2, 2))
