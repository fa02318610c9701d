# SPDX-License-Identifier: MIT
"""Runs torch's own samples of its operators under a verifier, in both passes."""

import contextlib
import itertools
import warnings
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from byzccl import _C

_steps = itertools.count()


def with_nan(x):
    if not x.is_floating_point() or x.layout != torch.strided or x.itemsize == 1:
        return x
    odd = torch.tensor([torch.nan, torch.inf, -torch.inf, 1e-39, 6e4], dtype=x.dtype)
    picks = torch.randint(40, x.shape)
    mixed = torch.where((picks < 5).to(x.device), odd[picks % 5].to(x.device), x.detach())
    return mixed.requires_grad_(x.requires_grad)


@torch.no_grad()
def with_out(function, /, *args, **keywords):
    out = tree_map_only(torch.Tensor, torch.empty_like, function(*args, **keywords))
    return function(*args, **keywords, out=tuple(out) if isinstance(out, tuple) else out)


def calls_of(info, dtype, samples, device):
    """Yields functions with their arguments. The samples include empty tensors."""
    has_gradient = dtype.is_floating_point and dtype.itemsize > 1 and info.supports_autograd
    for sample in itertools.islice(info.sample_inputs(device, dtype, has_gradient), samples):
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


def cases_of(dtypes: tuple[torch.dtype, ...], device: str) -> list[tuple[Any, torch.dtype]]:
    """Returns each OpInfo with each of its dtypes. The import changes global settings of torch."""
    from torch.testing._internal import common_methods_invocations as databases

    warnings.simplefilter("ignore")
    infos = [*databases.op_db]
    for kind in ("unary", "binary", "pointwise", "reduce", "other"):
        infos += getattr(databases, f"foreach_{kind}_op_db")
    # LAPACK may crash on NaN, and none of its operators is verified.
    infos = [info for info in infos if not info.name.startswith(("linalg.eig", "jiter"))]
    return [
        (info, dtype) for info in infos for dtype in dtypes if info.supports_dtype(dtype, device)
    ]


def verify_samples(
    core: _C.Verifier, info: Any, dtype: torch.dtype, samples: int, device: str
) -> None:
    for function, args, keywords in calls_of(info, dtype, samples, device):
        core.begin_step(next(_steps))
        with contextlib.suppress(Exception):  # An operator may refuse a variant of its sample.
            results = tree_leaves(function(*args, **keywords))
            results = [x for x in results if getattr(x, "requires_grad", False)]
            torch.autograd.backward(results, [torch.randn_like(x) for x in results])
        core.end_step(True)
