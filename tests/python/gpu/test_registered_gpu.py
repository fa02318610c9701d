# SPDX-License-Identifier: MIT
"""A rule of register_rule() on CUDA tensors, where it waits for the host."""

import pytest
import torch
import torch.distributed as dist
from own_rules import MISTAKES, everybody, vectors
from torch.nn.parallel import DistributedDataParallel

import byzccl
from gpu import NEEDS_NCCL, PATHS, by_itself, on_gpus, use_path

pytestmark = NEEDS_NCCL


def test_aggregate_gives_the_bits_of_the_librarys_and_cannot_be_captured():
    def body():
        x = vectors(7, 500, torch.float16).cuda()
        x[2, 5] = torch.inf
        for rule in ("{}krum(f=2)", "arc+nnm+{}multi_krum(f=2)"):
            own = byzccl.aggregate(x, rule.format("own_"))
            assert torch.equal(own, byzccl.aggregate(x, rule.format("")))
        refused = pytest.raises(ValueError, match="cannot capture the rule own_krum")
        with refused, torch.cuda.graph(torch.cuda.CUDAGraph()):
            byzccl.aggregate(x, "own_krum(f=2)")

    by_itself(body)


@pytest.mark.parametrize("path", PATHS)
def test_collectives_use_messages_and_fail_on_all_ranks(path):
    def body(rank):
        options, stack = use_path(path), vectors(3)
        stack[1, 7] = torch.nan
        x = stack[rank].cuda()
        byzccl.register_rule("own_odd")(MISTAKES["nothing"][0] if rank == 2 else everybody)
        with pytest.raises(ValueError, match="own_odd failed on rank 2"):
            byzccl.all_reduce(x, "own_odd(f=1)", **options)
        for _ in range(3):  # A repeated call must not begin to use a plan.
            y = x.clone()
            pending = byzccl.all_reduce(y, "own_everybody(f=1)", async_op=True, **options)
            pending.wait()
            assert torch.equal(y.cpu(), (stack[0] + stack[2]) / 2)
            assert not pending.report().fused and not pending.report().planned
        y = torch.ops.byzccl.all_reduce(x, "own_everybody(f=1)", dist.group.WORLD.group_name)
        assert torch.equal(y.cpu(), (stack[0] + stack[2]) / 2)

    on_gpus(3, body)


def test_a_recipe_gives_up_its_plans_and_explicit_options_are_refused():
    def body(rank):
        stack = vectors(3, 8)
        model = DistributedDataParallel(torch.nn.Linear(8, 1, bias=False).cuda())
        byzccl.robustify(model, "own_everybody(f=1)", against="faults")
        for _ in range(2):
            model.zero_grad()
            model(stack[rank].cuda()).backward()
            assert model.module.weight.grad.cpu().allclose(stack.mean(0), atol=1e-6)
        for options, reason in [
            ({"planned": True}, "runs on the host, so on GPUs it cannot be planned"),
            ({"fused": "require"}, "cannot be one kernel: the hosts run the function"),
        ]:
            communicator = byzccl.Communicator(device="cuda", **options)
            with pytest.raises(byzccl.InvalidArgument, match=reason):
                communicator.all_reduce(stack[rank].cuda(), "own_everybody(f=1)").wait()

    on_gpus(3, body)
