# SPDX-License-Identifier: MIT
"""Lets torch.distributed.checkpoint (DCP) load a checkpoint that lacks some of a Robust's state.

DCP's default planner fails if the checkpoint lacks any key of the state that it loads into, and
state_dict() is not told which keys the checkpoint has. torch has no hook for optional keys, so this
module wraps DefaultLoadPlanner.create_local_plan. The wrapper touches only the keys of a Robust's
or a Verifier's state. All other keys stay as strict as the program has asked for.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

import torch

from byzccl._messages import say
from byzccl._torch.requirements import require

_ALWAYS_SAVED = ("version", "rule", "steps", "excluded", "broken")
_SAVED_LATER = (
    "altered",
    "unguarded",
    "passes",
    "budgets",
    "histories",
    "strides",
    "last_clean_step",
    "faulty_devices",
)
_HEALTH_SAVED_LATER = (
    "last_clean_time",
    "last_clean_optimizer_step",
    "counters",
    "wrong_collective_step",
)
"""The state of a Verifier has these too."""


def allow_missing_state() -> None:
    """Wraps the planner, once. A program that does not use DCP is spared its slow import."""
    if module := sys.modules.get("torch.distributed.checkpoint.default_planner"):
        _wrap(module.DefaultLoadPlanner)


@functools.cache
def _wrap(planner_class: Any) -> None:
    require(torch, "torch.distributed.checkpoint._traverse:set_element")
    original = planner_class.create_local_plan

    @functools.wraps(original)
    def create_local_plan(self: Any) -> Any:
        for prefix in _prefixes(self.state_dict, ("faulty_devices", *_HEALTH_SAVED_LATER)):
            for key in (prefix + name for name in (*_HEALTH_SAVED_LATER, "optimizer_steps")):
                if key in self.state_dict and key not in self.metadata.state_dict_metadata:
                    _reset(self, key, None)
                    del self.state_dict[key]
        for prefix in _prefixes(self.state_dict, _ALWAYS_SAVED):
            _drop_missing(self, prefix)
        return original(self)

    planner_class.create_local_plan = create_local_plan


def _prefixes(flattened: dict[str, Any], names: tuple[str, ...]) -> list[str]:
    """Returns the prefix of the keys of each state that has all `names`, such as "app.robust."."""
    found = [key.removesuffix(names[-1]) for key in map(str, flattened) if key.endswith(names[-1])]
    return [each for each in found if all(each + name in flattened for name in names)]


def _reset(planner: Any, key: str, value: object) -> None:
    from torch.distributed.checkpoint._traverse import set_element

    set_element(planner.original_state_dict, planner.mappings[key], value)


def _drop_missing(planner: Any, prefix: str) -> None:
    """Removes those keys of one state from the plan that the checkpoint need not have."""
    saved, wanted = planner.metadata.state_dict_metadata, planner.state_dict

    def missing(entry: str) -> list[str]:
        return [key for key in wanted if key.startswith(f"{prefix}{entry}.") and key not in saved]

    fixed = [prefix + name for name in _ALWAYS_SAVED]
    outputs, own = missing("parameters"), missing("momentum_by_rank")
    dropped = [*own, *missing("momentum")]
    later = (prefix + name for name in _SAVED_LATER)
    dropped += [key for key in later if key in wanted and key not in saved]
    if not any(key in saved for key in fixed):
        say("state-absent", checkpoint="the checkpoint", place=f' under "{prefix[:-1]}"')
        dropped += fixed + outputs
    else:
        # What the checkpoint lacks restarts, as it does when a whole state_dict() is loaded.
        restarted: dict[str, object] = dict.fromkeys(own)
        # If only some outputs are missing, the model differs, and DCP's error is right.
        if not any(key.startswith(f"{prefix}parameters.") for key in saved):
            restarted |= {key: torch.zeros_like(wanted[key]) for key in outputs}
            dropped += outputs
        for key, value in restarted.items():
            _reset(planner, key, value)
    for key in dropped:
        del wanted[key]
