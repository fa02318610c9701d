# SPDX-License-Identifier: MIT
"""`against=`: fills the keywords that a call has not given from the core's setting for a threat."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from byzccl import _C
from byzccl._health.settings import settings_of
from byzccl._inputs.arguments import text_of
from byzccl._inputs.variables import variable
from byzccl._inputs.votes import number_of
from byzccl._messages import say
from byzccl._training.voters import Voters
from byzccl.options import (
    LEAST_MAJORITY,
    CommunicatorOptions,
    StepOptions,
    chosen_rule,
    collect,
    complete,
    core_ranks_per_voter,
    is_default,
)
from byzccl.rule import RuleLike, core_rule


class Setting(NamedTuple):
    rule: RuleLike
    options: CommunicatorOptions
    step: StepOptions


def arguments_of(
    rule: RuleLike,
    keywords: type,
    given: Mapping[str, Any],
    framework: str = "",
    function: str = "robustify",
) -> dict[str, Any]:
    """Checks what robustify was `given`, and returns `rule` with the value of each of `keywords`.

    Raises InvalidArgument and TypeError, which name the adapter's `framework` and the `function`.
    """
    arguments = complete(function, keywords, given, framework) | {"rule": rule}
    choose(arguments)
    settings_of(arguments)
    return arguments


def choose(
    arguments: Mapping[str, Any], ranks: int | None = None, device: torch.device | None = None
) -> Setting:
    """Returns the setting for the result of arguments_of().

    A function without the keyword `ranks_per_voter` gets a setting without it.
    Without `ranks` the result serves only to check the arguments. Raises InvalidArgument.
    """
    is_checked = is_default(arguments.get("integrity", CommunicatorOptions.integrity))
    arguments = {**arguments, "_checks_result": is_checked}
    if arguments.get("against") is not None:
        arguments = {**arguments, **_chosen(arguments, ranks, device)}
    options, step = collect(CommunicatorOptions, arguments), collect(StepOptions, arguments)
    if step.history:
        _C.check_history(options._core())
        if options.algorithm == "sketched" and options.sketch_seed is None:
            options = replace(options, sketch_seed=step.history_seed)
    step._check_ceiling(arguments["rule"])
    if ranks is not None and _C.count_subgroups(options._core(), ranks) > 1:
        _C.check_training(
            has_subgroups=True,
            lacks_recipe=step.against != "faults",
            skips_result_check=not is_checked,
            filters=step.history,
            survives=step.survive,
            probes=bool(arguments.get("probe_every")),
            checks_ranks=bool(step.robust_buffers),
        )
    return Setting(arguments["rule"], options, step)


def _chosen(
    arguments: Mapping[str, Any], ranks: int | None, device: torch.device | None
) -> dict[str, Any]:
    given = {name: value for name, value in arguments.items() if not is_default(value)}
    ranks_per_voter = 0 if "ranks_per_voter" in arguments else 1  # With 0 the core chooses.
    if ranks is not None and "ranks_per_voter" in given:
        # The size of a node is known only after the rendezvous, when the caller chooses again.
        ranks_per_voter = max(0, core_ranks_per_voter(given["ranks_per_voter"]))
    per_node = variable("LOCAL_WORLD_SIZE")
    chosen = _C.setting_against(
        text_of(arguments["against"], "against"),
        LEAST_MAJORITY if ranks is None else ranks,
        has_gpus=device is not None and device.type == "cuda",
        ranks_per_node=int(per_node[:9]) if per_node.isdecimal() else 1,
        ranks_per_voter=ranks_per_voter,
    )
    chosen["rule"] = chosen_rule(chosen["rule"])
    has_seed = given.get("sketch_seed") is not None or given.get("history_seed") is not None
    # A history uses one sketch in all steps, so a bias could be fitted to the recipe's known seed.
    if (
        not has_seed
        and not given.get("history")
        and given.get("algorithm", "sketched") == "sketched"
    ):
        given.pop("sketch_seed", None)  # None is the default, but cannot carry the mark of one.
    else:
        del chosen["sketch_seed"]
    if given.get("survive") or given.get("history") or given.get("integrity", "none") != "none":
        del chosen["planned"]  # Plans only save time, and work with none of these.
    if given.get("history") and given.get("algorithm") == "sketched":
        del chosen["integrity"]  # No rank holds the vectors that an audit needs.
    if chosen["history"]:
        options = collect(CommunicatorOptions, chosen | given)._core()
        momentum = number_of(given.get("momentum", 0), "momentum")
        chosen["history"] = _C.keeps_history(options, momentum)
    return {name: value for name, value in chosen.items() if name not in given}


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
    defaults = vars(CommunicatorOptions("sharded")) | vars(StepOptions())
    shown = ("integrity", "planned", "ranks_per_voter", "history", "ceiling", "momentum", "enforce")
    more = "".join(f", {k}={values[k]!r}" for k in shown if values[k] != defaults[k])
    more = more.replace("'", '"')
    say("rule-chosen", threat=said, setting=f'{rule}, algorithm="{options.algorithm}"{more}')
