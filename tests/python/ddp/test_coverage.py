# SPDX-License-Identifier: MIT
"""byzccl protects the gradient of every trainable parameter, or reports that it does not."""

import gc
import re
import weakref
from functools import partial
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch.distributed._composable import replicate
from torch.distributed.algorithms.join import Join
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultReduceScatter
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._monitor import coverage
from ranks import on_ranks, run
from shards import net, once, sharded

pytestmark = pytest.mark.fresh_ranks  # Coverage is recorded for the whole process.


def unguarded(caplog) -> list[str]:
    return re.findall(r"no rule guards the gradients of (.*?)\. Action", caplog.text)


@on_ranks(2)
def test_a_head_beside_a_sharded_body(rank, caplog):
    for guards_head in (True, False):
        model = torch.nn.Sequential(sharded(), DistributedDataParallel(torch.nn.Linear(3, 1)))
        byzccl.robustify(model, "mean")
        if guards_head:
            byzccl.robustify(model[1], "mean")
        for step in range(2):
            once(model, rank, step)
        assert unguarded(caplog) == ([] if guards_head else ["1.module.weight, 1.module.bias"])


@on_ranks(2)
def test_a_part_that_is_sharded_later(rank, caplog):
    model = net()
    fully_shard(model[0])
    byzccl.robustify(model, "mean")
    once(fully_shard(model), rank, 0)
    assert unguarded(caplog) == ["2.weight, 2.bias, 3.weight and 1 more"]


@on_ranks(2)
def test_parameters_that_ddp_does_not_reduce(rank, caplog):
    inner = net()
    inner[0].bias.requires_grad_(False)
    model = torch.nn.Sequential(DistributedDataParallel(inner))
    byzccl.robustify(model, "mean")
    once(model, rank, 0)
    assert unguarded(caplog) == []
    inner[0].bias.requires_grad_(True)
    once(model, rank, 1)
    model.append(torch.nn.Linear(3, 1, bias=False))
    once(model, rank, 2)
    assert unguarded(caplog) == ["0.bias", "1.weight"]


def strays(caplog) -> list[str]:
    return re.findall(r"outside every robustified model.*?: (.*?)\. Action", caplog.text)


@pytest.mark.parametrize("build", [sharded, lambda: DistributedDataParallel(net())], ids=["f", "d"])
@on_ranks(2)
def test_an_optimizer_with_parameters_outside_the_model(rank, build, caplog):
    model, other = build(), DistributedDataParallel(net())
    for each in (model, other):
        byzccl.robustify(each, "mean")
    head = torch.nn.Linear(3, 1).requires_grad_(False)
    optimizer = torch.optim.SGD([*model.parameters(), *other.parameters()])
    optimizer.add_param_group({"params": head.parameters()})
    local = torch.optim.SGD(net().parameters())
    for step in range(4):
        assert len(strays(caplog)) == (step > 1)
        head.weight.requires_grad_(step > 0)
        once(model, rank, step)
        optimizer.step()
        local.step()
    assert strays(caplog) == ['param_groups[1]["params"][0] of shape [1, 3]']

    torch.utils.swap_tensors(head.weight, torch.nn.Parameter(torch.ones(1, 3)))
    references = weakref.ref(optimizer), weakref.ref(head.weight)
    del optimizer, head
    gc.collect()
    assert [reference() for reference in references] == [None, None]


@pytest.mark.parametrize("case", ["one rank", "backend", "compiled"])
def test_optimizers_that_cause_no_warning(case, caplog):
    def body(rank):
        model, scale = DistributedDataParallel(net()), torch.nn.Parameter(torch.ones(3))
        # The guard and the checks would break the graph of a compiled step, and so see it.
        unseen = {"discard_non_finite": False, "verify_every": 0} if case == "compiled" else {}
        byzccl.robustify(model, "mean", **unseen)
        optimizer = torch.optim.SGD([*model.parameters(), scale], lr=0.5)
        step = optimizer.step
        scale.grad = torch.ones(3)
        if case == "backend":
            options = byzccl.Options("median", assume_gradients=True)
            group = dist.new_group(backend="byzccl", pg_options=options)
            dist.all_reduce(scale.grad, dist.ReduceOp.AVG, group)
        graphs = []
        if case == "compiled":
            step = torch.compile(step, backend=lambda graph, _: graphs.append(graph) or graph)
        for _ in range(2):
            step()
        assert scale.tolist() == [0, 0, 0] and strays(caplog) == [] and not bypasses(caplog)
        assert len(graphs) == (case == "compiled")

    run(1 if case == "one rank" else 2, body, limit=90)


def bypasses(caplog) -> int:
    count = len(re.findall("although no rule has run|followed the last reduction", caplog.text))
    caplog.clear()
    return count


def guarded(kind=torch.optim.SGD, **options):
    model = DistributedDataParallel(torch.nn.Linear(3, 1), **options)
    byzccl.robustify(model, "mean")
    return model, kind(model.parameters(), lr=0.1)


def loss_of(model):
    return model(torch.randn(4, 3)).square().mean()


def train(model, optimizer, steps=2):
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(model).backward()
        optimizer.step()


def under_no_sync(model):
    with model.no_sync():
        loss_of(model).backward()


def by_autograd_grad(model):
    gradients = torch.autograd.grad(loss_of(model), list(model.parameters()))
    for parameter, gradient in zip(model.parameters(), gradients, strict=True):
        parameter.grad = gradient


@on_ranks(2)
def test_a_step_without_a_reduction_causes_one_warning(caplog):
    ways = (under_no_sync, by_autograd_grad, lambda model: loss_of(model.module).backward())
    for bypass, healthy_steps, to_none in product(ways, (0, 2), (True, False)):
        model, optimizer = guarded(gradient_as_bucket_view=not to_none)
        train(model, optimizer, healthy_steps)
        for step in range(2):
            optimizer.zero_grad(to_none)
            optimizer.step(partial(bypass, model))
            assert bypasses(caplog) == (step == 0)

    # The reductions of another model hide nothing.
    (model, _), (other, _) = guarded(), guarded()
    (loss_of(model.module) + loss_of(other)).backward()
    optimizer = torch.optim.SGD([*model.parameters(), *other.parameters()])
    optimizer.step()
    assert bypasses(caplog) == 1

    references = weakref.ref(model), weakref.ref(model.module.weight)
    del model, optimizer, _
    gc.collect()
    assert [reference() for reference in references] == [None, None]


@on_ranks(2)
def test_a_last_pass_under_no_sync_causes_one_warning(caplog):
    for healthy_steps, is_view, discards in product((0, 2), (False, True), (False, True)):
        model, optimizer = guarded(gradient_as_bucket_view=is_view)
        train(model, optimizer, healthy_steps)
        for step in range(2):
            optimizer.zero_grad()
            loss_of(model).backward()
            if discards:
                optimizer.zero_grad()
            under_no_sync(model)
            optimizer.step()
            assert bypasses(caplog) == (step == 0)


class Rescaling(torch.optim.SGD):
    """It changes the gradients before and after the step of its base class."""

    def step(self):
        gradients = [parameter.grad for parameter in self.param_groups[0]["params"]]
        torch._foreach_mul_(gradients, 2)
        super().step()
        torch._foreach_mul_(gradients, 0.5)


@on_ranks(2)
def test_healthy_loops_are_not_taken_for_a_bypass(caplog):
    def several_optimizers(model, _):
        each = [torch.optim.Adam([parameter]) for parameter in model.parameters()]
        for _ in range(3):
            model.zero_grad()
            under_no_sync(model)
            loss_of(model).backward()
            for optimizer in each:
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()

    def one_parameter_at_a_time(model, optimizer):
        for _ in range(2):
            model.zero_grad()
            loss_of(model).backward()
            for parameter in model.parameters():
                optimizer.param_groups[0]["params"] = [parameter]
                optimizer.step()

    def gan(critic, of_critic):
        generator, of_generator = guarded()
        for step in range(6):
            for optimizer in (of_critic, of_generator):
                optimizer.zero_grad(set_to_none=False)
            if step % 3:
                loss_of(critic).backward()
            else:
                with critic.no_sync():
                    critic(generator(torch.randn(4, 3)).expand(4, 3)).mean().backward()
                critic.zero_grad(set_to_none=False)
            of_critic.step()
            of_generator.step()

    def skipped_and_repeated_steps(model, optimizer):
        optimizer.step()
        train(model, optimizer)
        optimizer.step()
        under_no_sync(model)  # This batch is given up.
        optimizer.zero_grad(set_to_none=False)
        optimizer.step()
        get_optimizer_state_dict(model, torch.optim.Adam(model.parameters()))  # It takes a step.

    def passes_after_a_reduction(model, optimizer):
        loss_of(model).backward()
        under_no_sync(model)
        loss_of(model).backward()
        assert not any(p._post_accumulate_grad_hooks for p in model.parameters())
        with model.no_sync():  # These gradients are only logged.
            torch.autograd.grad(loss_of(model), list(model.parameters()))
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        loss_of(model).backward()
        loss = loss_of(model)
        with model.no_sync():
            loss = loss + loss_of(model)
        loss.backward()
        optimizer.step()

    def closures(model, _):
        optimizer = torch.optim.LBFGS(model.parameters(), max_iter=2, tolerance_change=0)
        for _ in range(2):
            optimizer.step(lambda: optimizer.zero_grad() or loss_of(model).backward() or 1.0)

    def uneven_inputs(model, _):
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)
        with Join([model, optimizer]):
            train(model, optimizer, 1 + 2 * dist.get_rank())

    def other_models(model, optimizer):
        local = torch.nn.Linear(3, 1)
        train(local, torch.optim.SGD(local.parameters()))
        again = DistributedDataParallel(model.module)
        byzccl.robustify(again, "mean")
        train(again, optimizer)

    def frozen_and_unused(*_):
        model, optimizer = guarded(find_unused_parameters=True)
        train(model, optimizer)
        model.module.forward = lambda x: x @ model.module.weight.T
        train(model, optimizer)
        model.module.bias.requires_grad_(False)
        train(model, optimizer)

    def subclass(*_):
        train(*guarded(Rescaling))

    for loop in (
        several_optimizers, gan, skipped_and_repeated_steps, closures, uneven_inputs,
        other_models, frozen_and_unused, subclass, one_parameter_at_a_time,
        passes_after_a_reduction,
    ):  # fmt: skip
        loop(*guarded())
        assert bypasses(caplog) == 0, loop.__name__


def test_a_model_may_be_collected_during_the_step_of_another(caplog, monkeypatch):
    reductions = coverage._Guarded.reductions
    dropped, countdown = [], [0]

    def collects_afterwards(self):
        count = reductions(self)
        countdown[0] -= 1
        if countdown[0] == 0:
            dropped.clear()
            gc.collect()
        return count

    monkeypatch.setattr(coverage._Guarded, "reductions", collects_afterwards)

    def body(rank):
        model, optimizer = guarded()
        gc.collect()
        for calls in (1, 2, 3):
            dropped.append(guarded())
            reducer = weakref.ref(dropped[0][0].reducer)
            loss_of(model).backward()
            countdown[0] = calls
            optimizer.step()
            train(model, optimizer, steps=1)
            assert reducer() is None
        assert bypasses(caplog) == 0

    run(2, body)


@on_ranks(1)
def test_buffers_under_replicate(caplog):
    byzccl.robustify(replicate(torch.nn.BatchNorm1d(2)), "mean", robust_buffers=True)
    assert "robust_buffers does not cover running_mean" in caplog.text


@on_ranks(2)
def test_a_reduction_that_is_replaced_later(rank):
    replicated, plain = (
        sharded(mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("r", "s"))),
        sharded(),
    )
    for model in (replicated, plain):
        byzccl.robustify(model, "mean")
    replicated[2].set_all_reduce_hook(lambda gradient: None)
    plain[2].set_custom_reduce_scatter(DefaultReduceScatter())
    for model, what in ((replicated, "all-reduce hook"), (plain, "reduce-scatter")):
        for step in range(2):
            with pytest.raises(byzccl.Error, match=f'the {what} of "2" was replaced'):
                once(model, rank, step)

    ddp = DistributedDataParallel(net())
    byzccl.robustify(ddp, "mean")
    ddp.__setstate__(ddp.__getstate__())
    with pytest.raises(byzccl.Error, match="rebuilt its Reducer"):
        once(ddp, rank, 0)


@on_ranks(2)
def test_an_all_reduce_hook_behind_the_rule(rank, caplog):
    model = sharded()
    byzccl.robustify(model, "mean")
    model[2].set_all_reduce_hook(torch.distributed.all_reduce)
    for step in range(2):
        once(model, rank, step)
    assert caplog.text.count('an all-reduce hook was set on "2" after robustify') == 1


@pytest.mark.skipif(torch.__version__ < "2.16", reason="older FSDP has no custom all-reduce")
@pytest.mark.parametrize("has_own_group", [False, True])
@on_ranks(3)
def test_a_custom_all_reduce_ahead_of_the_rule(rank, caplog, has_own_group):
    def all_reduce(tensor, group, op):
        dist.all_reduce(tensor, op, dist.group.WORLD if has_own_group else group)

    model = sharded(mesh=init_device_mesh("cpu", (3, 1), mesh_dim_names=("r", "s")))
    model[2].set_custom_all_reduce(all_reduce)
    byzccl.robustify(model, "median")
    model[2].register_full_backward_pre_hook(lambda _, x: (x[0] * (1e9 if rank == 1 else 1),))
    for step in range(2):
        once(model, rank, step)
    assert (model[2].weight.grad.to_local().norm() > 1e3) == has_own_group
    warned_of = re.findall(r'\[unguarded-all-reduce\].*?"(.*?)"', caplog.text)
    assert warned_of == (["2"] if has_own_group else [])


@on_ranks(1)
def test_a_private_name_that_torch_lacks_is_an_error():
    for name in (
        "_use_python_reducer",
        "_delay_all_reduce_params",
        "mixed_precision",
        "skip_all_reduce_unused_params",
    ):
        ddp = DistributedDataParallel(net())
        delattr(ddp, name)
        with pytest.raises(byzccl.InvalidArgument, match=name):
            byzccl.robustify(ddp, "mean")
    mesh = init_device_mesh("cpu", (1, 1), mesh_dim_names=("replicate", "shard"))
    for name in ("replicate_process_group", "shard_process_group"):
        model = fully_shard(net(), mesh=mesh)
        delattr(model._get_fsdp_state()._fsdp_param_group.mesh_info, name)
        with pytest.raises(byzccl.InvalidArgument, match=name):
            byzccl.robustify(model, "mean")
