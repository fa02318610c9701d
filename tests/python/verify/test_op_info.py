# SPDX-License-Identifier: MIT
"""Torch's own samples of its operators cause no alarm, in the forward and the backward pass."""

import contextlib
import itertools
import warnings

import pytest
import torch
from torch.utils._pytree import tree_leaves, tree_map_only

import byzccl
from byzccl import _C
from ranks import run

DTYPES = (torch.bfloat16, torch.float32, torch.float16, torch.float64, torch.int64, torch.complex64)


def with_nan(x):
    if not x.is_floating_point() or x.layout != torch.strided:
        return x
    odd = torch.tensor([torch.nan, torch.inf, -torch.inf, 1e-39, 6e4], dtype=x.dtype)
    picks = torch.randint(40, x.shape)
    return torch.where(picks < 5, odd[picks % 5], x.detach()).requires_grad_(x.requires_grad)


@torch.no_grad()
def with_out(function, /, *args, **keywords):
    out = tree_map_only(torch.Tensor, torch.empty_like, function(*args, **keywords))
    return function(*args, **keywords, out=tuple(out) if isinstance(out, tuple) else out)


def calls_of(info, dtype, samples):
    """Yields functions with their arguments. The samples include empty tensors."""
    has_gradient = dtype.is_floating_point and info.supports_autograd
    for sample in itertools.islice(info.sample_inputs("cpu", dtype, has_gradient), samples):
        args = (sample.input, *sample.args)
        yield info.op, args, sample.kwargs
        with contextlib.suppress(RuntimeError):  # Sparse tensors have no strides.
            strided = sample.noncontiguous()
            yield info.op, (strided.input, *strided.args), strided.kwargs
        yield info.op, (tree_map_only(torch.Tensor, with_nan, args[0]), *args[1:]), sample.kwargs
        if info.supports_out:
            yield with_out, (info.op, *args), sample.kwargs
        if info.inplace_variant is not None:
            first = tree_map_only(torch.Tensor, torch.clone, args[0])
            yield info.inplace_variant, (first, *args[1:]), sample.kwargs


def sweep(dtypes, samples, threads, max_bytes):
    from torch.testing._internal import common_methods_invocations as databases

    warnings.simplefilter("ignore")
    torch.set_num_threads(threads)
    infos = [*databases.op_db]
    for kind in ("unary", "binary", "pointwise", "reduce", "other"):
        infos += getattr(databases, f"foreach_{kind}_op_db")
    core, steps = _C.Verifier(1, max_bytes, ""), itertools.count()
    for info, dtype in itertools.product(infos, dtypes):
        # LAPACK may crash on NaN, and none of its operators is verified.
        if not info.supports_dtype(dtype, "cpu") or info.name.startswith(("linalg.eig", "jiter")):
            continue
        for function, args, keywords in calls_of(info, dtype, samples):
            core.begin_step(next(steps))
            with contextlib.suppress(Exception):  # An operator may refuse a variant of its sample.
                results = tree_leaves(function(*args, **keywords))
                results = [x for x in results if getattr(x, "requires_grad", False)]
                torch.autograd.backward(results, [torch.randn_like(x) for x in results])
            core.end_step(True)
    return byzccl.Verified(**core.operators())


@pytest.mark.parametrize(
    ("dtypes", "samples", "threads", "max_bytes", "least"),
    [
        pytest.param(DTYPES[:1], 2, 1, 1 << 20, 10_000, marks=pytest.mark.slow),
        # These three verify more than a million operators together.
        pytest.param(DTYPES[2:4], 5, 1, 4096, 100_000, marks=pytest.mark.nightly),
        pytest.param(DTYPES[:2], 6, 3, 4096, 135_000, marks=pytest.mark.nightly),
        pytest.param(DTYPES, 60, 1, 1 << 26, 770_000, marks=pytest.mark.nightly),
    ],
)
def test_no_sample_causes_an_alarm(dtypes, samples, threads, max_bytes, least):
    # Importing the samples changes global settings of torch, so it has a process of its own.
    (verified,) = run(
        1, lambda _: sweep(dtypes, samples, threads, max_bytes), init=False, limit=3600
    )
    print(verified, len(verified.verified), verified.skipped)
    assert verified.evidence == {}
    assert sum(verified.verified.values()) >= least and len(verified.verified) > 200
