# SPDX-License-Identifier: MIT
"""Each parameter gets its own part of FSDP's buffer, however torch arranges that."""

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import byzccl
from byzccl._torch.fsdp_groups import ParameterGroup
from ranks import on_ranks
from shard_modes import reduced_twice
from shards import mesh_of, net, once, shards

each_way = pytest.mark.parametrize("way", ["FSDP", "HSDP", "tensor"])
needs_2_16 = pytest.mark.skipif(torch.__version__ < "2.16", reason="older FSDP lacks this layout")


def model_of(way, layout):
    model, options = net(), {}
    model[2].unused = nn.Parameter(torch.ones(5))
    if way == "HSDP":
        options["mesh"] = mesh_of(2, 2)
    elif way == "tensor":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("shard", "tp"))
        plan = {"0": ColwiseParallel(use_local_output=False), "2": RowwiseParallel()}
        parallelize_module(model, mesh["tp"], plan)
        options["mesh"] = mesh["shard"]
    if layout == "converted":
        options["mp_policy"] = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16)
    elif layout == "uneven columns":
        options["shard_placement_fn"] = lambda p: Shard(int(p.shape == (3, 7)))
    elif layout == "two grad_dtypes":
        model[0].bias.grad_dtype = model[3].weight.grad_dtype = torch.bfloat16
    fully_shard(model, **options)
    if layout == "zeros for unused":
        model.set_reduce_scatter_unused_params(True)
    return model


@each_way
@pytest.mark.parametrize(
    "layout",
    [
        "converted",
        pytest.param("uneven columns", marks=needs_2_16),
        pytest.param("two grad_dtypes", marks=needs_2_16),
        pytest.param("zeros for unused", marks=needs_2_16),
    ],
)
@on_ranks(4, limit=120)
def test_the_mean_equals_torchs_own(rank, way, layout):
    plain, model = model_of(way, layout), model_of(way, layout)
    byzccl.robustify(model, "mean", integrity="audited")  # It makes FSDP2 hold its gradients too.
    for each in (plain, model):
        reduced_twice(each, rank // 2, 0)
    torch.testing.assert_close(shards(model), shards(plain), rtol=2e-2, atol=1e-3)


@pytest.fixture
def wrong_order(monkeypatch):
    backwards = property(lambda group: range(len(group.parameters))[::-1])
    monkeypatch.setattr(ParameterGroup, "buffer_order", backwards)


@each_way
@pytest.mark.usefixtures("wrong_order")
@on_ranks(4, limit=120)
def test_an_unknown_layout_is_an_error(rank, way):
    for layout in ("plain", "converted"):
        model = model_of(way, layout)
        byzccl.robustify(model, "mean", integrity="none" if way == "tensor" else "audited")
        with pytest.raises(byzccl.Error, match="could get another's gradient"):
            once(model, rank // 2, 0)
