# SPDX-License-Identifier: MIT
"""The median of buffers preserves the values that ranks share, for every dtype."""

from unittest.mock import patch

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

import byzccl
from byzccl._C import exchanged_dtype, from_median, to_exchange
from ranks import on_ranks, run

pytestmark = pytest.mark.fresh_ranks  # A float8 tensor cannot be unpickled.

BAD = 0  # the rank that DDP trusts


class Odd(torch.nn.Module):
    """A model with buffers of many dtypes and values, which its forward pass does not modify."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(3))
        for name, buffer in BUFFERS.items():
            self.register_buffer(name, buffer.clone())

    def forward(self, x):
        return x * self.weight


FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.float8_e5m2)
BUFFERS = {
    **{
        f"mask_{str(dtype)[6:]}": torch.tensor(
            [0, -torch.inf, torch.inf, torch.finfo(dtype).min, torch.finfo(dtype).max, -1.5]
        ).to(dtype)
        for dtype in FLOATS
    },
    "whole": torch.tensor([-3, 0, 2**53 + 1, 2**63 - 1, -(2**63)]),
    "bytes": torch.arange(250, 256, dtype=torch.uint8).view(2, 3),
    "truth": torch.tensor([True, False, True]),
    "waves": torch.tensor([[1 + 2j, -3j], [complex(torch.inf, 0), 0]]),
    "scalar": torch.tensor(2.5),
    "nothing": torch.empty(0, 4),
    "strided": torch.arange(12.0).view(3, 4).t(),
    "sentinel": torch.tensor([torch.nan, 1.0]),
}


@pytest.mark.parametrize("n", [1, 3, 4])
def test_buffers_that_all_ranks_share_stay_bit_for_bit(n):
    def body(rank):
        ddp = DistributedDataParallel(Odd(), init_sync=False)  # Gloo cannot send all of these
        byzccl.ddp.robustify(ddp, "median", robust_buffers=True)
        for _ in range(2):
            ddp(torch.ones(3)).sum().backward()
        for name, wanted in BUFFERS.items():
            buffer = ddp.module.get_buffer(name)
            assert buffer.dtype == wanted.dtype and buffer.stride() == wanted.stride(), name
            assert torch.equal(bits(buffer), bits(wanted)), (name, buffer)

    run(n, body)


def bits(tensor):
    """Returns the tensor's bytes, with all NaNs mapped to the same bit pattern."""
    flat = (
        torch.where(tensor != tensor, torch.nan, tensor) if tensor.is_floating_point() else tensor
    )
    return flat.reshape(-1).view(torch.uint8)


@pytest.mark.parametrize("n", [3, 4, 5])
def test_one_rank_of_many_cannot_change_what_the_others_share(n):
    def body(rank):
        ddp = DistributedDataParallel(Odd(), init_sync=False)  # Gloo cannot send all of these
        byzccl.ddp.robustify(ddp, "median", robust_buffers=True)
        if rank == BAD:
            for buffer in ddp.module.buffers():
                buffer.copy_(torch.ones(()))
        ddp(torch.ones(3))
        for name, wanted in BUFFERS.items():
            ours, theirs = ddp.module.get_buffer(name), wanted
            if ours.dtype.itemsize == 1 and ours.is_floating_point():
                ours, theirs = ours.float(), theirs.float()
            same = (ours == theirs) | (theirs != theirs)
            if rank == BAD:  # It had other values, and recovers the largest only approximately.
                same |= torch.isclose(ours.to(torch.complex128), theirs.to(torch.complex128), 0.02)
            assert same.all(), (name, rank, ours)

    run(n, body)


@pytest.mark.parametrize("dtype", [*FLOATS, torch.int64, torch.bool, torch.complex64])
def test_values_go_there_and_back(dtype):
    buffer = torch.tensor([0.0, 1.0, 2.0, 3.0]).to(dtype)
    sent = to_exchange(buffer, exchanged_dtype(dtype))
    assert sent.dim() == 1 and sent.isfinite().all()
    assert torch.equal(from_median(sent.clone(), sent, buffer), buffer)


def test_integers_take_the_lower_median():
    buffer = torch.tensor([0, 4, -5])
    sent = to_exchange(buffer, torch.float64)
    median = torch.tensor([2.5, -2.5, torch.nan], dtype=torch.float64)
    assert from_median(median, sent, buffer).tolist() == [2, -3, -5]


def operators_of_buffers(count, rank):
    """Returns the operators of a forward pass without views, and checks the medians."""
    operators = []

    class Counting(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            operators.extend([operator] * (not operator.is_view))
            return operator(*args, **(kwargs or {}))

    model = torch.nn.Linear(3, 3)
    wanted = [torch.arange(k, k + 6).view(2, 3) * (1 if k % 2 else 0.5) for k in range(count)]
    for k, values in enumerate(wanted):
        model.register_buffer(f"buffer_{k}", values + (rank + k) % 3 - 1)
    ddp = DistributedDataParallel(model, init_sync=False)
    byzccl.ddp.robustify(ddp, "median", robust_buffers=True)
    with Counting():
        ddp(torch.ones(3))
    torch.testing.assert_close(list(model.buffers()), wanted, rtol=0, atol=0)
    return len(operators)


@on_ranks(3)
def test_more_buffers_take_more_operators_only_once_a_pack_is_full(rank):
    few = operators_of_buffers(4, rank)
    assert operators_of_buffers(100, rank) == few < 100
    with patch("byzccl.ddp._buffers._PACK_ELEMENTS", 13):
        assert operators_of_buffers(4, rank) == few < operators_of_buffers(9, rank)
