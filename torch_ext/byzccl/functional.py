# SPDX-License-Identifier: MIT
"""Collectives that return a new tensor, for use inside torch.compile."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from byzccl import _C, collectives
from byzccl._compatibility import UnknownGroup
from byzccl._inputs.arguments import group_of, shortened
from byzccl._inputs.timeouts import Timeout, in_seconds
from byzccl._inputs.votes import flag_of
from byzccl._torch.c10d import resolve_group
from byzccl._torch.compiler import is_recorded, keep_in_order
from byzccl.options import (
    AllReduceKeywords,
    CommunicatorOptions,
    RanksPerVoter,
    StepOptions,
    collect,
    complete,
    core_ranks_per_voter,
)
from byzccl.rule import RuleLike, rule_text

_PLAIN = CommunicatorOptions("sharded")
"""The defaults as built-in types, which alone can be constants of a compiled graph."""


def all_reduce(
    tensor: torch.Tensor,
    rule: RuleLike,
    group: dist.ProcessGroup | str | None = None,
    *,
    previous: torch.Tensor | None = None,
    algorithm: str | None = None,
    timeout: Timeout = CommunicatorOptions.timeout,
    integrity: str = _PLAIN.integrity,
    audit_rate: float | None = CommunicatorOptions.audit_rate,
    sketch_seed: int | None = CommunicatorOptions.sketch_seed,
    planned: bool = _PLAIN.planned,
    ranks_per_voter: RanksPerVoter = _PLAIN.ranks_per_voter,
    weights: float | None = StepOptions.weights,
    participating: bool = StepOptions.participating,
    weight_cap: float = StepOptions.weight_cap,
    survive: bool = StepOptions.survive,
) -> torch.Tensor:
    """Returns the aggregate of all ranks' tensors by `rule`, bitwise identical on every rank.

    It uses the communicator of byzccl.all_reduce, but does not change `tensor`. The result is new,
    contiguous, and ready when the call returns (for a CUDA tensor: in the order of the current
    stream). `group` may be given by name. `previous` may be what the previous step's call returned.
    The other keywords are those of byzccl.all_reduce, and `algorithm=None` selects its default.
    They are constants of a compiled graph, so create a timedelta outside the graph.

    It works inside torch.compile(fullgraph=True). A compiled graph makes its calls in program
    order, and neither drops nor merges any, because each is a separate exchange. All ranks must
    compile the same calls. Under torch.vmap, each element of the batch is a separate exchange. It
    has no gradient: a backward pass through it raises RuntimeError.

    Raises InvalidArgument or MismatchError (ValueErrors) and TransportError, like
    byzccl.all_reduce. A rule that cannot be parsed is a ValueError while the graph is compiled.
    """
    name = group if isinstance(group, str) else group_of(group).group_name
    given = {
        "timeout": in_seconds(timeout),
        "algorithm": algorithm,
        "integrity": integrity,
        "audit_rate": audit_rate,
        "sketch_seed": sketch_seed,
        "ranks_per_voter": core_ranks_per_voter(ranks_per_voter),
        "weights": weights,
        "participating": participating,
        "weight_cap": weight_cap,
        "survive": survive,
        "planned": planned,
    }
    # In a graph the operator's schema checks the types, and the group need not exist yet.
    if torch.compiler.is_compiling() or is_recorded():
        text = rule_text(rule)
        collectives.check_operands(tensor, previous)
    else:
        keywords = _keywords(given)
        collect(CommunicatorOptions, keywords)
        flag_of(survive, "survive")
        with collectives.reported_to_others(tensor, _group_named(name), keywords):
            text = rule_text(rule)
            collectives.check_operands(tensor, previous)
            collect(StepOptions, given)
    result: torch.Tensor = torch.ops.byzccl.all_reduce(tensor, text, name, previous, **given)
    return result


def _keywords(given: dict[str, Any]) -> dict[str, Any]:
    """Converts the operator's arguments to keywords of byzccl.all_reduce. None is the default."""
    keywords = {name: value for name, value in given.items() if value is not None}
    if keywords.get("ranks_per_voter") == _C.ranks_of_node:
        keywords["ranks_per_voter"] = "node"
    return keywords


def _group_named(name: str) -> dist.ProcessGroup:
    try:
        return resolve_group(name)
    except RuntimeError:
        raise UnknownGroup(f'there is no process group named "{shortened(name)}"') from None


@torch.library.impl("byzccl::all_reduce", ["CPU", "CUDA"])
def _all_reduce(
    tensor: torch.Tensor,
    rule: str,
    group: str,
    previous: torch.Tensor | None = None,
    timeout: float | None = None,
    **given: Any,
) -> torch.Tensor:
    """Takes precedence over the C++ kernel, so that forget() and Ctrl-C apply to the operator."""
    result = tensor.clone(memory_format=torch.contiguous_format)
    arguments = complete("all_reduce", AllReduceKeywords, _keywords(given) | {"timeout": timeout})
    collectives.reduce_in_place(result, rule, _group_named(group), False, previous, arguments)
    return result


def _all_reduce_batch(
    info: Any,
    dims: tuple[int | None, ...],
    tensor: torch.Tensor,
    rule: str,
    group: str,
    previous: torch.Tensor | None = None,
    timeout: float | None = None,
    **given: Any,
) -> tuple[torch.Tensor, int]:
    """Each element of the batch is a separate exchange, for which the rule decides separately."""

    def batch_of(values: torch.Tensor, dim: int | None) -> torch.Tensor:
        if dim is None:
            return values.expand(info.batch_size, *values.shape)
        return values.movedim(dim, 0)

    rows = batch_of(tensor, dims[0])
    before = [None] * info.batch_size if previous is None else batch_of(previous, dims[3])
    results = [
        torch.ops.byzccl.all_reduce(rows[i], rule, group, before[i], timeout, **given)
        for i in range(info.batch_size)
    ]
    return torch.stack(results) if results else torch.empty_like(rows), 0


torch.library.register_vmap("byzccl::all_reduce", _all_reduce_batch)
# Exchanges are numbered, so every rank must make all of them, in the same order.
keep_in_order("byzccl::all_reduce")
