# SPDX-License-Identifier: MIT
"""With tensor parallelism beside DDP or replicate(), the ranks of a replica share one vote."""

import json

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable.replicate import replicate
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)
from torch.distributed.tensor.parallel.ddp import _pre_dp_module_transform
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import byzccl
from byzccl.attack import inject
from ranks import on_ranks, run
from shards import WIDTH, batch, once

SPLIT = ("0.weight", "0.bias", "2.weight")


def net(hidden=8):
    torch.manual_seed(3)
    layers = nn.Linear(WIDTH, hidden), nn.Tanh(), nn.Linear(hidden, 7), nn.LayerNorm(7)
    return nn.Sequential(*layers, nn.Linear(7, 3))


def mesh_of(replicas):
    return init_device_mesh("cpu", (replicas, 2), mesh_dim_names=("dp", "tp"))


class Job:
    """Keeps the parameters, because torch removes the split ones from the module."""

    def __init__(self, mesh, wrap=DistributedDataParallel, module=None, **options):
        # Layers 2 and 3 have replicated DTensors, and layer 4 has plain tensors.
        plan = {
            "0": ColwiseParallel(),
            "2": RowwiseParallel(output_layouts=Shard(0)),
            "3": SequenceParallel(sequence_dim=0),
        }
        self.mesh, self.module = mesh, parallelize_module(module or net(), mesh["tp"], plan)
        self.module[3].register_forward_hook(lambda _module, _input, output: output.full_tensor())
        self.model = wrap(self.module, **{"device_mesh": mesh["dp"], **options})
        if wrap is replicate:
            replicate.state(self.module).lazy_init()
        self.parameters = dict(self.module.named_parameters())

    def train(self, steps, backward=once):
        """Returns the gradients of the last step."""
        optimizer = torch.optim.SGD(self.parameters.values(), lr=0.1)
        for step in steps:
            optimizer.zero_grad()
            backward(self.model, self.mesh.get_local_rank("dp"), step)
            optimizer.step()
        return {name: parameter.grad for name, parameter in self.parameters.items()}

    def assert_copies_are_equal(self):
        own = [p.tolist() for name, p in self.parameters.items() if name not in SPLIT]
        copies = [None] * dist.get_world_size()
        dist.all_gather_object(copies, own)
        assert copies == [own] * len(copies)


def accumulated(model, seed, step):
    with model.no_sync():
        once(model, seed, 50 + step)
    once(model, seed, step)


def in_two_passes(model, seed, step):
    loss, parameters = model(batch(seed, step)).square().mean(), model._module_parameters
    loss.backward(inputs=parameters[-1:], retain_graph=True)
    loss.backward(inputs=parameters[:-1])


def frozen_and_checkpointed(module, device_mesh):
    """Only copies are trained, and the first gradients come from an inner backward pass."""
    _pre_dp_module_transform(module)
    module[:4].requires_grad_(False)
    forward = module[4].forward
    module[4].forward = lambda x: checkpoint(forward, x.requires_grad_(), use_reentrant=True)
    return DistributedDataParallel(module, process_group=device_mesh.get_group())


@on_ranks(4)
def test_replicas_have_weights(rank):
    mesh, weight = mesh_of(2), 3 if rank < 2 else 1
    plain, job = Job(mesh), Job(mesh)
    byzccl.robustify(job.model, "mean", weights=weight, weight_cap=3)

    def weighted(model, seed, step):
        (weight / 2 * model(batch(seed, step)).square().mean()).backward()

    torch.testing.assert_close(job.train(range(2)), plain.train(range(2), weighted))


@on_ranks(4, limit=90)
def test_a_step_with_the_mean_equals_torchs_own():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("tp", "dp"))
    for backward, options in (
        (once, {"wrap": replicate}),
        (once, {"static_graph": True}),
        (once, {"wrap": frozen_and_checkpointed}),
        (in_two_passes, {}),
        (accumulated, {"gradient_as_bucket_view": True, "bucket_cap_mb": 1e-4}),
        (accumulated, {"find_unused_parameters": True}),
    ):
        plain, job = Job(mesh, **options), Job(mesh, **options)
        robust = byzccl.robustify(job.model, "mean")
        ours, theirs = job.train(range(3), backward), plain.train(range(3), backward)
        torch.testing.assert_close(ours, theirs)
        job.assert_copies_are_equal()
        assert robust.report().n == 2 and robust.communicator.size == 4


@on_ranks(6, limit=90)
def test_distances_are_those_of_whole_gradients(rank):
    """They would be larger if a replicated parameter counted once for each rank."""
    rule = "krum(f=0)"

    def module_of(seed):
        """Its unused parameter has a gradient from an earlier pass."""
        module = net()
        module.unused = nn.Parameter(torch.ones(2))
        module.unused.grad = torch.full((2,), 0.5 * seed)
        return module

    job = Job(mesh_of(3), module=module_of(rank // 2), find_unused_parameters=True)
    robust = byzccl.robustify(job.model, rule)
    once(job.model, rank // 2, 0)
    rows = []
    for replica in range(3):
        once(alone := module_of(replica), replica, 0)
        rows.append(torch.cat([p.grad.flatten() for p in alone.parameters()]))
    local, report = byzccl.explain(torch.stack(rows), rule), robust.report()
    assert torch.equal(report.weights, local.weights)
    torch.testing.assert_close(report.distances, local.distances, rtol=1e-5, atol=0)
    return report.distances.tolist()


def test_a_bad_rank_is_stopped_and_its_replica_named(tmp_path):
    def body(rank):
        mesh = mesh_of(3)
        for rule, algorithm, bad, wrap in (
            ("median", "sharded", 2, replicate),
            ("guarded_mean(f=1)", "sketched", 3, DistributedDataParallel),
        ):
            job = Job(mesh, wrap)
            with inject(tamper=(lambda gradient: gradient.add_(1e4)) if rank == bad else None):
                robust = byzccl.robustify(job.model, rule, algorithm=algorithm)
            watch = byzccl.watch(robust, measure_every=1, log=tmp_path / algorithm)
            if rank == bad:  # A faulty copy must not be mistaken for an unsupported model.
                job.parameters["4.weight"].register_hook(lambda gradient: -gradient)
            assert all(gradient.norm() < 10 for gradient in job.train(range(3)).values())
            job.assert_copies_are_equal()
            assert str(*robust.suspects()).startswith("replica 1 (ranks 2 to 3 on ")
            watch.close()
        assert robust.excluded == (0, 3, 0)

        if rank == 5:
            job.parameters["0.weight"].data += 1
        assert len(robust.check_replicas()) == rank % 2
        assert robust.check_replicas() == ()
        if rank == 5:
            job.parameters["0.weight"].data += 1
        assert len(byzccl.check_replicas(job.model, group=mesh["dp"].get_group())) == rank % 2

    run(6, body, limit=90)
    _, step, *_ = (tmp_path / "sketched").read_text().splitlines()
    assert len(json.loads(step)["waited"]) == 3


@on_ranks(6, limit=90)
def test_a_resume_continues_with_the_same_bits(rank, tmp_path):
    mesh = mesh_of(3)

    def start():
        job = Job(mesh)
        with inject(tamper=(lambda gradient: gradient.mul_(-500)) if rank == 3 else None):
            return job, byzccl.robustify(
                job.model, "guarded_mean(f=1)", momentum=0.5, compress="bf16"
            )

    job, robust = start()
    state = job.model.state_dict()
    job.train(range(2))
    torch.save((state, robust.state_dict()), tmp_path / str(rank))
    resumed, again = start()
    state, of_robust = torch.load(tmp_path / str(rank))
    resumed.model.load_state_dict(state)
    again.load_state_dict(of_robust)
    torch.testing.assert_close(resumed.train([2, 3]), job.train([2, 3]), rtol=0, atol=0)
    assert again.excluded == robust.excluded == (0, 4, 0)


@on_ranks(4, limit=90)
def test_refusals_and_a_failed_step(rank):
    mesh = mesh_of(2)

    def refused(job, says, rule="mean", **options):
        with pytest.raises(byzccl.InvalidArgument, match=says):
            byzccl.robustify(job.model, rule, **options)

    refused(Job(mesh, module=net(hidden=9)), "multiples of 2")
    refused(Job(mesh, replicate, device_mesh=None), "ranks that hold the same shards")
    experts = net()
    experts.own = nn.Parameter(distribute_tensor(torch.ones(2), mesh["dp"], [Replicate()]))
    refused(Job(mesh, module=experts), "the same one-dimensional mesh")
    job = Job(mesh)
    refused(job, "needs its previous output", "centered_clipping(tau=1)")
    for option in ({"survive": True}, {"ranks_per_voter": 2}):
        refused(job, "cannot apply with tensor parallelism", **option)

    robust = byzccl.robustify(job.model, "median" if rank else "mean")
    with pytest.raises(byzccl.InvalidArgument, match="with tensor parallelism"):
        robust.rule = "centered_clipping(tau=1)"
    with pytest.raises(RuntimeError, match="MismatchError"):
        job.train([0])
    robust.rule = "mean"
    torch.testing.assert_close(job.train([0]), Job(mesh).train([0]))
    with pytest.raises(byzccl.InvalidArgument, match="tensor parallelism"):
        byzccl.Replay(robust, job.model)

    def with_small_difference():
        job = Job(mesh)
        job.parameters["4.bias"].register_hook(lambda g: g * 0.05 * (1 + rank % 2))
        return job

    watched, plain = with_small_difference(), with_small_difference()
    byzccl.robustify(watched.model, "median", enforce=False)
    torch.testing.assert_close(watched.train([0]), plain.train([0]))

    unequal = with_small_difference()
    byzccl.robustify(unequal.model, "mean")
    for step in range(2):
        with pytest.raises(byzccl.InvalidArgument, match=r"gradients differ.*shape \[3\]"):
            unequal.train([step])
