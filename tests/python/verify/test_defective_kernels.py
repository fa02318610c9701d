# SPDX-License-Identifier: MIT
"""What DefectiveKernels does to a result, and what it leaves alone."""

import math
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from byzccl import InvalidArgument
from byzccl.attack import DefectiveKernels

# The type of integer with the same size, the sign bit, and the highest bit of the mantissa.
BITS = {
    torch.float16: (torch.int16, -(1 << 15), 1 << 9),
    torch.bfloat16: (torch.int16, -(1 << 15), 1 << 6),
    torch.float32: (torch.int32, -(1 << 31), 1 << 22),
    torch.float64: (torch.int64, -(1 << 63), 1 << 51),
}
X = torch.linspace(1, 2, 64).view(8, 8)


@pytest.mark.parametrize("dtype", BITS, ids=str)
@pytest.mark.parametrize("kind", ["bit", "last-bit", "stuck"])
def test_each_kind_flips_its_bits_in_four_consecutive_elements(kind, dtype):
    integer, sign, top = BITS[dtype]
    x = X.to(dtype)
    right = x.mm(x).view(integer)
    with DefectiveKernels(1, "mm", kind=kind):
        flips = torch.stack([(x.mm(x).view(integer) ^ right).flatten() for _ in range(40)])
    places = flips.nonzero()[:, 1].view(40, 4)
    assert places.diff().eq(1).all()
    assert (len(places.unique(dim=0)) == 1) == (kind == "stuck")
    masks = {"bit": {sign, top, top // 2}, "last-bit": {1}, "stuck": {sign}}
    assert set(flips.unique().tolist()) == {0, *masks[kind]}


def test_it_strikes_below_autocast_and_autograd_and_in_every_thread():
    weight = X.clone().requires_grad_()
    with DefectiveKernels(1) as kernels, ThreadPoolExecutor(1) as pool:
        with torch.autocast("cpu"):
            result = X.mm(weight)
        assert (result.dtype, result._version, kernels.strikes) == (torch.bfloat16, 0, 1)
        pool.submit(result.sum().backward).result()
    assert kernels.strikes == 2


def test_it_strikes_only_in_its_block_and_at_the_current_rate():
    right, state = X.mm(X), torch.get_rng_state()
    kernels = DefectiveKernels(1, "mm", max_strikes=300)
    for rate, least, most in ((0, 0, 0), (0.25, 70, 130), (1, 300, 300)):
        assert X.mm(X).equal(right)
        with kernels:
            kernels.rate, before = rate, kernels.strikes
            wrong = sum(not X.mm(X).equal(right) for _ in range(400))
        assert least <= before + wrong == kernels.strikes <= most
    assert torch.get_rng_state().equal(state)


def test_the_operator_that_does_the_damage_can_be_defective_too():
    with DefectiveKernels(1, "mul_.Tensor", kind="scale") as kernels:
        result = X.clone().mul_(2)
    assert result.equal(X * 2 * 1.01) and kernels.strikes == 1


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"kind": "fire"}, "kind must be one of"),
        ({"operators": "mm.in"}, "ATen has no operator 'mm.in'"),
        ({"max_strikes": -1}, "must not be negative"),
        *(({"rate": rate}, "from 0 to 1") for rate in (-0.1, 2, math.nan, "1")),
    ],
)
def test_a_bad_argument_is_refused(options, problem):
    with pytest.raises(InvalidArgument, match=problem):
        DefectiveKernels(**options)
