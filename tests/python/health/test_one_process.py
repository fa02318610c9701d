# SPDX-License-Identifier: MIT
"""A job of one process has the guard of the update, the checks and the refused save."""

import copy
import io

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import byzccl
from byzccl._base.arguments import to_local
from byzccl.attack import DefectiveKernels
from ranks import listen, run

WRAPPERS = {
    "plain": lambda net: net,
    "compiled": lambda net: torch.compile(net, backend="aot_eager"),
    "FSDP2": lambda net: fully_shard(net, mesh=init_device_mesh("cpu", (1,))),
}


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))


def train(model, steps, scale=1.0):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(steps):
        x = torch.randn(16, 4, generator=torch.Generator().manual_seed(step))
        optimizer.zero_grad()
        model(x * scale).square().mean().backward()
        optimizer.step()
    return torch.cat([to_local(each.detach()).flatten() for each in model.parameters()])


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_model_trains_as_before_and_is_protected(wrapper):
    def body(_):
        expected, said = train(WRAPPERS[wrapper](network()), 9), listen()
        model = WRAPPERS[wrapper](network())
        robust = byzccl.robustify(model, verify_every=4)
        assert torch.equal(train(model, 9), expected) and robust.check_model()
        assert robust.metrics()["byzccl/last_clean_step"] == 8
        assert robust.verified().steps == 3 and not robust.verifies_next_step
        assert [line.split()[0] for line in said] == ["[too-few-voters]"]
        robust.load_state_dict(robust.state_dict())
        assert robust.state_dict()["passes"] == 9
        assert torch.equal(train(model, 1, scale=torch.nan), expected)
        while not robust.verifies_next_step:
            train(model, 1)
        with DefectiveKernels(1):
            train(model, 1)
        train(model, 2)
        assert robust.verified().failed
        to_local(next(model.parameters()).data)[0, 0] = torch.nan
        for refused in model.state_dict, robust.watch.close:
            with pytest.raises(byzccl.DamagedModelError):
                refused()

    run(1, body, init=wrapper == "FSDP2")


def test_copies_of_a_plain_module_take_no_steps_and_a_lazy_one_does():
    def body(_):
        net = nn.Sequential(nn.LazyLinear(2))
        robust = byzccl.robustify(net)
        train(net, 3)
        torch.save(net, file := io.BytesIO())
        assert b"byzccl" not in file.getvalue()
        for each in copy.deepcopy(net), torch.load(io.BytesIO(file.getvalue()), weights_only=False):
            train(each, 2)
        assert robust.state_dict()["passes"] == 2  # The first pass has made the parameters.

    run(1, body, init=False)


def test_a_plain_module_still_compiles_into_one_graph_and_exports():
    def body(_):
        robust = byzccl.robustify(net := network())
        model = torch.compile(net, backend="aot_eager", fullgraph=True)
        assert torch.equal(train(model, 3), train(network(), 3))
        assert robust.state_dict()["passes"] == 3
        torch.export.export(net.eval(), (torch.ones(2, 4),))

    run(1, body, init=False)
