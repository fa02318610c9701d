# SPDX-License-Identifier: MIT
"""Collectives that return a new tensor, for use inside torch.compile."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from typing_extensions import Unpack

from byzccl._base.arguments import group_of, shortened
from byzccl._collectives import all_reduce as collectives
from byzccl._rules.rule import RuleLike
from byzccl._torch.c10d import resolve_group
from byzccl._torch.compiler import is_recorded, keep_in_order
from byzccl.errors import InvalidArgument
from byzccl.options import OperatorKeywords, ReduceScatterKeywords, shows


@shows(OperatorKeywords)
def all_reduce(
    tensor: torch.Tensor,
    rule: RuleLike | None = None,
    group: dist.ProcessGroup | str | None = None,
    *,
    previous: torch.Tensor | None = None,
    **keywords: Unpack[OperatorKeywords],
) -> torch.Tensor:
    """Returns the aggregate of all ranks' tensors by `rule`, bitwise identical on every rank.

    It uses the communicator of byzccl.all_reduce, but does not change `tensor`. The result is new,
    contiguous, and ready when the call returns (for a CUDA tensor: in the order of the current
    stream). `group` may be given by name. `previous` may be what the previous step's call returned.
    The other keywords are those of byzccl.all_reduce. They are constants of a compiled graph, so
    create a timedelta outside the graph.

    It works inside torch.compile(fullgraph=True). A compiled graph begins its calls in program
    order, neither drops nor merges any, and may compute while they run. All ranks must compile the
    same calls. Under torch.vmap, each element of the batch is a separate exchange. It has no
    gradient: a backward pass through it raises RuntimeError.

    Raises the errors of byzccl.all_reduce. A rule that cannot be parsed is a ValueError while the
    graph is compiled.
    """
    collectives.check_names("all_reduce", OperatorKeywords, keywords)
    text, name, given = _arguments(tensor, rule, group, previous, keywords)
    result: torch.Tensor = torch.ops.byzccl.all_reduce.default(
        tensor, text, name, previous, **given
    )
    return result


@shows(OperatorKeywords)
def all_reduce_with_report(
    tensor: torch.Tensor,
    rule: RuleLike | None = None,
    group: dist.ProcessGroup | str | None = None,
    *,
    previous: torch.Tensor | None = None,
    **keywords: Unpack[OperatorKeywords],
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Like all_reduce(), but returns the result, each rank's weight and each rank's status.

    The weights [ranks] are float64, and NaN for a coordinate-wise rule. The status [ranks] is
    int32: 0 for an ordinary vector, 1 for an outlier, 2 for one of Report.broken, such as one that
    is not finite, and 3 for one that has not participated. Both are the same on all ranks, and on
    the device of `tensor`. The call waits for that device, and nothing overlaps with it.
    """
    collectives.check_names("all_reduce_with_report", OperatorKeywords, keywords)
    text, name, given = _arguments(tensor, rule, group, previous, keywords)
    result, weights, status = torch.ops.byzccl.all_reduce_with_report.default(
        tensor, text, name, previous, **given
    )
    return result, weights, status


@shows(ReduceScatterKeywords)
def reduce_scatter(
    tensor: torch.Tensor,
    rule: RuleLike | None = None,
    group: dist.ProcessGroup | str | None = None,
    **keywords: Unpack[ReduceScatterKeywords],
) -> torch.Tensor:
    """Like all_reduce(), but returns only this rank's rows [k, ...] of the aggregate [n k, ...].

    The rule decides once, for the whole tensors. No other rank has this result, so it is tested
    only under the algorithm "sketched", as with against="faults".
    """
    collectives.check_names("reduce_scatter", ReduceScatterKeywords, keywords)
    text, name, given = _arguments(tensor, rule, group, None, keywords)
    result: torch.Tensor = torch.ops.byzccl.reduce_scatter.default(tensor, text, name, **given)
    return result


def _arguments(
    tensor: torch.Tensor,
    rule: RuleLike | None,
    group: dist.ProcessGroup | str | None,
    previous: torch.Tensor | None,
    keywords: Mapping[str, Any],
) -> tuple[str | None, str, dict[str, Any]]:
    """Checks the arguments, and returns the rule, the group and the keywords for an operator."""
    name = group if isinstance(group, str) else group_of(group).group_name
    if torch.compiler.is_compiling() or is_recorded():  # The group need not exist yet.
        collectives.check_operands(tensor, previous)
        given = collectives.traced_keywords(keywords)
        return collectives.text_of_rule(rule, keywords), name, given
    try:
        collectives.check_operands(tensor, previous)
        given = collectives.checked_keywords(keywords) if keywords else {}
        return collectives.text_of_rule(rule, keywords), name, given
    except InvalidArgument as error:
        collectives.report_to_others(error, tensor, _group_named(name), keywords)
        raise


def _group_named(name: str) -> dist.ProcessGroup:
    try:
        return resolve_group(name)
    except RuntimeError:
        raise InvalidArgument(f'there is no process group named "{shortened(name)}"') from None


def _for_each_of_batch(
    operator: Callable[..., Any],
    info: Any,
    dims: tuple[int | None, ...],
    *arguments: Any,
    **keywords: Any,
) -> tuple[Any, Any]:
    """Each element of the batch is a separate exchange, for which the rule decides separately."""
    keywords.pop("async_op", None)  # The results are stacked at once.
    pairs = list(zip(arguments, dims, strict=True))
    results = [
        operator(*(x if dim is None else x.select(dim, i) for x, dim in pairs), **keywords)
        for i in range(info.batch_size)
    ]
    if not results:  # The meta device gives the shapes of an element's results.
        like = operator(*(_meta_element(x, dim) for x, dim in pairs), **keywords)
        results, device = [like], arguments[0].device

    def stacked(tensors: Any) -> torch.Tensor:
        if info.batch_size > 0:
            return torch.stack(tensors)
        return torch.empty(0, *tensors[0].shape, dtype=tensors[0].dtype, device=device)

    if isinstance(results[0], torch.Tensor):
        return stacked(results), 0
    return tuple(map(stacked, zip(*results, strict=True))), 0


def _meta_element(value: Any, dim: int | None) -> Any:
    if not isinstance(value, torch.Tensor):
        return value
    shape = [size for index, size in enumerate(value.shape) if index != dim]
    return value.new_empty(shape, device="meta")


for _name in ("all_reduce", "all_reduce_with_report", "reduce_scatter"):
    _operator = getattr(torch.ops.byzccl, _name).default
    torch.library.register_vmap(_operator, partial(_for_each_of_batch, _operator))
    # Exchanges are numbered, so every rank must make all of them, in the same order.
    keep_in_order(f"byzccl::{_name}", overlaps=_name != "all_reduce_with_report")
