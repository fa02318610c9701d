# SPDX-License-Identifier: MIT
"""Turns the arguments of robustify into options. The core gives the omitted ones their values."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch

from byzccl import _C
from byzccl._base.arguments import count_of, text_of
from byzccl._base.settings import settings_of
from byzccl._base.variables import variable
from byzccl._base.votes import flag_of, number_of
from byzccl._collectives.voters import Voters
from byzccl._messages import say
from byzccl._rules.rule import RuleLike, core_rule
from byzccl.options import (
    LEAST_MAJORITY,
    CommunicatorOptions,
    StepOptions,
    collect,
    complete,
    core_ranks_per_voter,
)

_RESOLVED: Mapping[str, Callable[[Any, str], object]] = {
    "against": text_of, "algorithm": text_of, "integrity": text_of, "fused": text_of,
    "planned": flag_of, "sketch_seed": count_of, "history": flag_of, "history_seed": count_of,
    "momentum": number_of, "survive": flag_of,
}  # fmt: skip
"""The keywords that the core reads, each with the check of its type."""


class Setting(NamedTuple):
    rule: RuleLike
    options: CommunicatorOptions
    step: StepOptions


def arguments_of(
    rule: RuleLike | None,
    keywords: type,
    given: Mapping[str, Any],
    framework: str = "",
    function: str = "robustify",
) -> dict[str, Any]:
    """Checks what robustify was `given`, and returns `rule` with the value of each of `keywords`.

    "threat" is that of the recipe, also if `against` was omitted.
    Raises InvalidArgument and TypeError, which name the adapter's `framework` and the `function`.
    """
    arguments = complete(function, keywords, given, framework) | {"rule": rule}
    arguments["threat"] = choose(arguments).step.against
    settings_of(arguments)
    return arguments


def choose(
    arguments: Mapping[str, Any], ranks: int | None = None, device: torch.device | None = None
) -> Setting:
    """Returns the setting for the result of arguments_of().

    A function without the keyword `ranks_per_voter` gets a setting without it.
    Without `ranks` the result serves only to check the arguments. Raises InvalidArgument.
    """
    arguments = {**arguments, **resolved(arguments, ranks, device)}
    options, step = collect(CommunicatorOptions, arguments), collect(StepOptions, arguments)
    if step.history:
        _C.check_history(options._core())
    step._check_ceiling()
    if ranks is not None and _C.count_subgroups(options._core(), ranks) > 1:
        _C.check_training(
            has_subgroups=True,
            lacks_recipe=step.against != "faults",
            skips_result_check=not step._checks_result,
            filters=step.history,
            survives=step.survive,
            probes=bool(arguments.get("probe_every")),
            checks_ranks=bool(step.robust_buffers),
        )
    return Setting(arguments["rule"], options, step)


def resolved(
    arguments: Mapping[str, Any], ranks: int | None = None, device: torch.device | None = None
) -> dict[str, Any]:
    """Returns the values of the arguments that are None or missing, and what follows from that."""
    given = {k: of(arguments[k], k) for k, of in _RESOLVED.items() if arguments.get(k) is not None}
    if "against" not in given and (algorithm := variable("BYZCCL_ALGORITHM")):
        given.setdefault("algorithm", algorithm)
    if (rule := arguments["rule"]) is not None:
        given["rule"] = core_rule(rule)
    ranks_per_voter = 0 if "ranks_per_voter" in arguments else 1  # With 0 the core chooses.
    if ranks is not None and arguments.get("ranks_per_voter") is not None:
        # The size of a node is known only after the rendezvous, when the caller chooses again.
        ranks_per_voter = max(0, core_ranks_per_voter(arguments["ranks_per_voter"]))
    chosen = _C.resolve_job(
        LEAST_MAJORITY if ranks is None else ranks,
        has_gpus=device is not None and device.type == "cuda",
        ranks_per_node=_C.launched_ranks_per_node(),
        ranks_per_voter=ranks_per_voter,
        **given,
    )
    chosen["discard_non_finite"] = False  # The guard of the update is no part of the reduction.
    omitted = {name: value for name, value in chosen.items() if arguments.get(name) is None}
    return omitted | {"_checks_result": chosen["checks_result"], "_is_recipe": rule is None}


def announce(setting: Setting, voters: Voters) -> None:
    """Logs, on one rank, what `against` has led to."""
    rule, options, step = core_rule(setting.rule).text, setting.options, setting.step
    if step.against is None or not voters.speaks():
        return
    n = len(voters.machines)
    said = f'against="{step.against}" with {n} {voters.kind}{"s" * (n > 1)}'
    said += f" in {voters.subgroups} subgroups" * (voters.subgroups > 1)
    if n < LEAST_MAJORITY and rule == "mean":
        say("too-few-voters", threat=said, least=LEAST_MAJORITY)
        return
    values = vars(options) | vars(step)
    defaults = vars(CommunicatorOptions("sharded", integrity="none", planned=False))
    defaults |= vars(StepOptions())
    shown = ("integrity", "planned", "ranks_per_voter", "history", "ceiling", "momentum", "enforce")
    more = "".join(f", {k}={values[k]!r}" for k in shown if values[k] != defaults[k])
    more = more.replace("'", '"')
    say("rule-chosen", threat=said, setting=f'{rule}, algorithm="{options.algorithm}"{more}')
