# SPDX-License-Identifier: MIT
"""Tests which sums the backend "byzccl" treats as gradients, and its warnings about the others."""

import contextlib
import inspect
import logging

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power_sgd
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import byzccl
import ranks
from ranks import on_ranks, run

pytestmark = pytest.mark.fresh_ranks  # Each warning comes once in a process.

N = 3
PARTS = torch.tensor([[200.0, 100.0], [240.0, 120.0], [1800.0, 900.0]])
EXACT = PARTS.sum(0)
ROBUST = N * PARTS[1]


def median_group(**given) -> dist.ProcessGroup:
    return dist.new_group(backend="byzccl", pg_options=byzccl.Options("median(f=1)", **given))


def median_mesh(**given) -> DeviceMesh:
    return DeviceMesh.from_group(median_group(**given), "cpu")


def listen() -> list[str]:
    """Returns a list that receives byzccl's warnings, apart from those about late ranks."""
    logging.getLogger("byzccl").addFilter(lambda record: " late (" not in record.getMessage())
    return ranks.listen()


def next_line() -> str:
    return f"{__file__}:{inspect.currentframe().f_back.f_lineno + 1}: "


def model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 1))


def batch(seed: int) -> torch.Tensor:
    return torch.randn(8, 6, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("assume_gradients", [None, False, True])
@on_ranks(N)
def test_norms_of_sharded_gradients_are_exact(rank, assume_gradients):
    said = listen()
    net = fully_shard(model(), mesh=median_mesh(assume_gradients=assume_gradients))
    (net(batch(rank)) - 3).square().mean().backward()
    whole = torch.cat([p.grad.full_tensor().flatten() for p in net.parameters()])
    for order in (1, 2):
        norm = nn.utils.clip_grad_norm_(net.parameters(), 1e9, order)
        torch.testing.assert_close(norm.full_tensor(), whole.norm(order))
    grad = net[0].weight.grad
    columns = torch.linalg.vector_norm(grad, dim=0).full_tensor()
    torch.testing.assert_close(columns, grad.full_tensor().norm(dim=0))
    assert said == []


@on_ranks(N)
def test_partial_sums_are_exact_unless_they_are_declared_gradients(rank):
    said = listen()
    parts = DTensor.from_local(PARTS[rank].repeat(N), median_mesh(), [Partial()])
    for _ in range(2):
        site = next_line()
        assert torch.equal(parts.full_tensor(), EXACT.repeat(N))
    assert len(said) == 1 and f"] {site}" in said[0] and "not protected" in said[0]
    assert torch.equal(parts.redistribute(placements=[Shard(0)]).to_local(), EXACT)

    said.clear()
    parts = DTensor.from_local(PARTS[rank], median_mesh(assume_gradients=True), [Partial()])
    assert torch.equal(parts.full_tensor(), ROBUST)
    assert said == []


@on_ranks(N)
def test_tensor_parallelism_is_exact_in_both_passes():
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    results = []
    for net in (model(), parallelize_module(model(), median_mesh(), plan)):
        x = batch(0).requires_grad_()
        y = net(x)
        y.square().sum().backward()
        results.append((y + 0, x.grad + 0))
    torch.testing.assert_close(*results)


@on_ranks(N)
def test_the_gradient_of_a_redistributed_parameter_gets_the_rule(rank):
    said = listen()
    weight = nn.Parameter(distribute_tensor(torch.ones(2 * N), median_mesh(), [Shard(0)]))
    whole = weight.redistribute(placements=[Replicate()]).to_local(grad_placements=[Partial()])
    (whole * PARTS[rank].repeat(N)).sum().backward()
    assert torch.equal(weight.grad.to_local(), ROBUST)
    assert said == []


def test_an_unrecognized_sum_gets_the_rule_and_one_warning_for_its_call_site():
    def body(rank):
        said = listen()
        group = median_group()
        for _ in range(2):
            mine = PARTS[rank].clone()
            sites = [next_line()]
            dist.all_reduce(mine, group=group)
            sites.append(next_line())
            total = functional.all_reduce(PARTS[rank], "sum", group)
            assert torch.equal(mine, ROBUST) and torch.equal(total, ROBUST)
        assert len(said) == 2
        for text, site in zip(said, sites, strict=True):
            assert f"] {site}" in text and "assume_gradients=" in text

        mine = PARTS[rank].clone()
        dist.all_reduce(mine, group=median_group(assume_gradients=True))
        assert torch.equal(mine, ROBUST) and len(said) == 2

    run(N, body)
    with pytest.raises(
        byzccl.InvalidArgument, match="assume_gradients must be True, False or None"
    ):
        byzccl.Options(assume_gradients="no")


@pytest.mark.parametrize("mode", ["default", "static_graph", "hook", "join"])
@on_ranks(N)
def test_the_gradients_of_ddp_get_the_rule_without_a_warning(rank, mode):
    """With min_numel=1, the counters of Join are exact only because they are recognized."""
    said = listen()
    group = median_group(min_numel=1)
    ddp = DistributedDataParallel(model(), process_group=group, static_graph=mode == "static_graph")
    if mode == "hook":
        ddp.register_comm_hook(group, fp16_compress_hook)
    with ddp.join() if mode == "join" else contextlib.nullcontext():
        for _ in range(2 + (rank if mode == "join" else 0)):
            ddp(batch(rank) * (torch.nan if rank == 0 else 1)).sum().backward()
    assert all(p.grad.isfinite().all() for p in ddp.parameters())
    assert said == []


@on_ranks(N)
def test_the_callbacks_of_a_hook_may_wait_for_further_sums():
    def gradients(group):
        net = model()
        ddp = DistributedDataParallel(net, process_group=group)
        state = power_sgd.PowerSGDState(group, start_powerSGD_iter=2)
        ddp.register_comm_hook(state, power_sgd.powerSGD_hook)
        for _ in range(4):
            ddp.zero_grad()
            ddp(batch(0)).square().sum().backward()  # The median of equal batches is their mean.
        return [parameter.grad for parameter in net.parameters()]

    group = median_group(min_numel=1)
    torch.testing.assert_close(gradients(group), gradients(None), rtol=1e-3, atol=1e-4)


@on_ranks(N)
def test_a_recognized_gradient_that_is_summed_plainly_causes_a_warning(rank):
    said = listen()
    group = median_group(assume_gradients=True)
    net = model()
    loss = net(batch(rank)).sum()
    loss.backward()
    dist.all_reduce(loss.detach(), group=group)
    assert said == []

    embedding = nn.Embedding(4, 4, sparse=True)
    for module, x, given, reason in (
        (embedding, torch.tensor([rank]), {}, "it is sparse"),
        (model(), batch(rank), {"collectives": ["reduce_scatter"]}, "`collectives`"),
    ):
        ddp = DistributedDataParallel(module, process_group=median_group(**given))
        ddp(x).sum().backward()
        assert len(said) == 1 and reason in said.pop()


@on_ranks(N)
def test_a_bucket_of_one_element_gets_the_rule(rank):
    said = listen()
    ddp = DistributedDataParallel(nn.Linear(1, 1, bias=False), process_group=median_group())
    ddp(torch.tensor([[3.0, 6.0, torch.nan][rank]])).sum().backward()
    assert ddp.module.weight.grad.item() == 6 and said == []


@pytest.mark.parametrize("declared", [None, False, True])
@on_ranks(N, init=False)
def test_the_default_group_refuses_an_unknown_sum_until_it_is_declared(rank, declared, tmp_path):
    def own_call():
        dist.all_reduce(mine := PARTS[rank].clone())
        return mine

    options = byzccl.Options("median(f=1)", assume_gradients=declared)
    store = f"file://{tmp_path}/store"
    dist.init_process_group("byzccl", store, world_size=N, rank=rank, pg_options=options)
    said, world = listen(), dist.group.WORLD
    mesh = DeviceMesh.from_group(world, "cpu")
    for call in (
        own_call,
        lambda: functional.all_reduce(PARTS[rank], "sum", world),
        DTensor.from_local(PARTS[rank], mesh, [Partial()]).full_tensor,
    ):
        if declared is None:
            with pytest.raises(byzccl.InvalidArgument, match=r"\.py:\d+: .*assume_gradients="):
                call()
        else:
            assert torch.equal(call(), ROBUST if declared else EXACT)

    dist.all_reduce(loss := PARTS[rank, 0].clone())
    dist.all_reduce(counts := PARTS[rank].long())
    assert loss == EXACT[0] and torch.equal(counts, EXACT.long())
    for net in DistributedDataParallel(model()), fully_shard(model(), mesh=mesh):
        net(batch(rank) * (torch.nan if rank == 0 else 1)).sum().backward()
        assert nn.utils.clip_grad_norm_(net.parameters(), 1e9).isfinite()
    average_parameters(iter([weight := nn.Parameter(PARTS[rank].clone())]), world)
    torch.testing.assert_close(weight.data, PARTS[1])
    assert said == []


@pytest.mark.parametrize("collectives", [None, 3, [["reduce"]]])
def test_collectives_of_a_wrong_type(collectives):
    with pytest.raises(byzccl.InvalidArgument, match="collectives must be"):
        byzccl.Options(collectives=collectives)
