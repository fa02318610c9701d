# SPDX-License-Identifier: MIT
"""Under HSDP each replica is one voter, although its shards are spread over several ranks."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed._composable.replicate_with_fsdp import replicate
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import FSDPModule

import byzccl
from byzccl.attack import inject
from byzccl.fsdp._hsdp import Replicas
from ranks import run
from shard_modes import MODES, compare, model_of
from shards import batch, gradients, net, once, sharded, shards, train

SECONDS = 20.0


def mesh_of(replicas: int, shards: int) -> DeviceMesh:
    return init_device_mesh("cpu", (replicas, shards), mesh_dim_names=("replicate", "shard"))


def test_with_mean_a_step_equals_hsdps_own():
    def body(rank):
        mesh = mesh_of(2, 2)
        for name in MODES:
            compare(name, rank, mesh)

    run(4, body, limit=120)


def test_by_the_hook_where_fsdp_knows_nothing_of_replicas():
    def body(rank):
        mesh = mesh_of(2, 2)
        for name in ("plain", "reduced in bfloat16", "several batches, reduced once"):
            compare(name, rank, mesh, mesh["shard"])

    run(4, body, limit=60)


def votes(steps: int) -> torch.Tensor:
    """Returns each replica's gradient [n, d], the mean over its two ranks."""
    rows = []
    for replica in range(dist.get_world_size() // 2):
        row = []
        for rank in (2 * replica, 2 * replica + 1):
            alone = net()
            once(alone, rank, steps)
            row.append(torch.cat([p.grad.flatten() for p in alone.parameters()]))
        rows.append((row[0] + row[1]) / 2)
    return torch.stack(rows)


def test_a_replica_is_judged_whole():
    """Each step has one selection, although three parameter groups each span two ranks."""
    rule = "krum(f=0)"

    def body(rank):
        model = sharded(mesh=mesh_of(3, 2))
        robust = byzccl.robustify(model, rule, timeout=SECONDS)
        once(model, rank, 0)
        stack = votes(0)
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

    def counted(replicas):
        send(replicas)
        sent.append(replicas._communicator.bytes_sent)

    monkeypatch.setattr(Replicas, "_send", counted)

    def body(rank):
        model = sharded(mesh=mesh_of(2, 2))
        byzccl.robustify(model, "mean", timeout=SECONDS)
        once(model, rank, 0)
        assert len(sent) > 2 and sent == sorted(set(sent))
        torch.testing.assert_close(gradients(model), votes(0).mean(0))

    run(4, body)


def test_a_bad_rank_makes_its_replica_bad():
    def body(rank):
        model = sharded(mesh=mesh_of(3, 2))
        with inject(tamper=(lambda gradient: gradient.mul_(-50)) if rank == 3 else None):
            robust = byzccl.robustify(model, timeout=SECONDS)
        train(model, rank, 3)
        assert robust.rule == "guarded_mean(f=1)" and robust.excluded == (0, 3, 0)

    run(6, body)


def test_replicate_without_shards():
    """Tests torch's FSDP-based successor to DDP."""

    def body(rank):
        plain, model = replicate(net()), replicate(net())
        byzccl.robustify(model, "mean", timeout=SECONDS)
        for each in (plain, model):
            once(each, rank, 0)
        torch.testing.assert_close(gradients(model), gradients(plain))

    run(3, body)


def test_one_selection_despite_reentrant_checkpoints_and_frozen_dtypes():
    def body(rank):
        mesh = mesh_of(2, 1)
        mixed = net()
        mixed[0].base = torch.nn.Parameter(torch.zeros(4).bfloat16(), requires_grad=False)
        for model in (
            model_of(MODES["recomputed by a reentrant pass"], mesh),
            sharded(mixed, mesh=mesh),
        ):
            robust = byzccl.robustify(model, "mean", timeout=SECONDS)
            train(model, rank, 2)
            assert robust.state_dict()["steps"] == 2

    run(2, body)


def test_a_mesh_whose_ranks_do_not_ascend():
    def body(rank):
        mesh = DeviceMesh("cpu", [[0, 3], [1, 4], [2, 5]], mesh_dim_names=("replicate", "shard"))
        compare("plain", rank, mesh)
        model = sharded(mesh=mesh)
        with inject(tamper=(lambda gradient: gradient.mul_(-50)) if rank == 4 else None):
            robust = byzccl.robustify(model, timeout=SECONDS)
        train(model, rank, 3)
        assert robust.excluded == (0, 3, 0)
        assert str(*robust.suspects()).startswith("replica 1 (ranks 1, 4 on ")

    run(6, body, limit=60)


def test_gradients_that_cannot_wait_are_selected_by_parameter_group(caplog):
    """An optimizer in the backward pass reads each gradient at once."""

    def body(rank):
        plain, model = sharded(mesh=mesh_of(3, 1)), sharded(mesh=mesh_of(3, 1))
        robust = byzccl.robustify(model, "mean", timeout=SECONDS)
        for each in (plain, model):
            for parameter in each.parameters():
                parameter.register_post_accumulate_grad_hook(
                    lambda p: p.data.sub_(p.grad, alpha=0.1)
                )
            once(each, rank, 0)
        assert robust.reports().keys() == {"", "0", "2"}
        assert caplog.text.count("because a post-accumulate-grad hook") == 1
        torch.testing.assert_close(list(model.parameters()), list(plain.parameters()))

    run(3, body)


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
        byzccl.robustify(model, "mean", timeout=SECONDS)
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
        replicas = Replicas(mock.Mock(), selections)
        replicas.reduce(mock.Mock(parameters=[]), buffer)
    buffer.record_stream.assert_called_once_with(current_stream.return_value)
    current_stream.assert_called_with(buffer.device)


def test_a_mismatch_is_raised_on_all_and_the_next_step_begins_cleanly():
    def body(rank):
        model = sharded(mesh=mesh_of(2, 2))
        robust = byzccl.robustify(model, "median", timeout=SECONDS)
        if rank == 1:
            robust.rule = "mean"
        with pytest.raises(byzccl.MismatchError, match="median from ranks 0, 2, 3; mean from"):
            once(model, rank, 0)
        robust.rule = "mean"
        model.zero_grad()
        once(model, rank, 0)
        assert robust.error is None

    run(4, body)


@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
def test_integrity_changes_no_bits(algorithm):
    def body(rank):
        steps = []
        for integrity in ("none", "checked", "audited"):
            model = sharded(mesh=mesh_of(3, 2))
            robust = byzccl.robustify(
                model, "mda(f=1)", algorithm=algorithm, timeout=SECONDS, integrity=integrity
            )
            steps.append([[s.tolist() for s in shards] for shards in train(model, rank, 3)])
            assert robust.report().healed == ()
        return steps[0] == steps[1] == steps[2]

    assert all(run(6, body, limit=60))


def test_a_rank_that_alters_results_is_named_on_all_replicas():
    """Ranks that hold other shards and receive nothing from the faulty rank also blame it.

    The gradient is so small that the last replica owns all of it.
    """

    def body(rank):
        model = sharded(mesh=mesh_of(3, 2))
        with inject(deceit="tamper" if rank == 5 else "none"):
            robust = byzccl.robustify(model, "mda(f=1)", timeout=SECONDS, integrity="checked")
        with pytest.raises(byzccl.TransportError) as caught:
            once(model, rank, 0)
        assert robust.error is caught.value
        return caught.value.suspects, str(caught.value)

    results = run(6, body, limit=60)
    suspects, says = results[0]
    assert results == [results[0]] * 6
    assert 5 in suspects and len(suspects) == 2
    assert "alters messages: in 3 tries no digest fitted" in says


def test_a_rank_that_dies_is_named_by_the_other_replicas():
    """The other rank of its replica may get the error from FSDP instead."""

    def body(rank):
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

    run(6, body, lost={3})


def test_refusals():
    def body(rank):
        mesh = mesh_of(2, 2)
        with pytest.raises(byzccl.InvalidArgument, match="n = 2, f = 1"):
            byzccl.robustify(sharded(mesh=mesh))
        model = sharded(mesh=mesh["shard"])
        other = DeviceMesh("cpu", [[0, 2], [1, 3]], mesh_dim_names=("replicate", "shard"))
        with pytest.raises(byzccl.InvalidArgument, match="but the mesh has replicas on"):
            byzccl.fsdp.robustify(model, "mean", mesh=other)
        with pytest.raises(byzccl.InvalidArgument, match="two dimensions"):
            byzccl.fsdp.robustify(model, "mean", mesh=mesh["shard"])

    run(4, body)


def test_a_mesh_of_a_wrong_type():
    with pytest.raises(
        byzccl.InvalidArgument, match="mesh must be a DeviceMesh or None, got tuple"
    ):
        byzccl.fsdp.robustify(torch.nn.Linear(1, 1), mesh=(2, 2))
