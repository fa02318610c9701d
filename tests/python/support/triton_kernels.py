# SPDX-License-Identifier: MIT
"""Hand-written Triton kernels. Without a GPU, set TRITON_INTERPRET=1 before the import."""

import triton
import triton.language as tl


@triton.jit
def double(source, target, count: tl.constexpr):
    i = tl.arange(0, count)
    tl.store(target + i, tl.load(source + i) * 2)


@triton.jit
def _put(address, value):
    tl.store(address, value)


@triton.jit
def store_at(x, indices):
    _put(x + tl.load(indices), 1.0)


@triton.jit
def _add(x):
    tl.atomic_add(x, 1.0)


@triton.jit
def add_in_helper(x):
    _add(x)


@triton.jit
def add_through_table(table):
    x = tl.load(table).to(tl.pointer_type(tl.float32))
    tl.store(x, tl.load(x) + 1)


@triton.jit
def add_in_tuple(pair):
    tl.store(pair[0], tl.load(pair[0]) + 1)


def _time(call, quantiles):
    call()
    return [1.0] * len(quantiles)


tuned = triton.autotune([triton.Config({"count": n}) for n in (4, 8)], [], do_bench=_time)(double)
