# SPDX-License-Identifier: MIT
"""What a checkpoint keeps of the ranks' health. It names devices, because ranks get new numbers."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from byzccl._health.advice import Moment
from byzccl._inputs.arguments import count_of, text_of
from byzccl.errors import InvalidArgument
from byzccl.machine import Machine


def clean_fields(clean: Moment | None) -> dict[str, Any]:
    """Returns the last clean step as verdicts, errors, states and the run log have it."""
    names = "last_clean_step", "last_clean_time", "last_clean_optimizer_step"
    return dict(zip(names, clean or (None, None, None), strict=True))


def optional_count(state: Mapping[str, Any], name: str) -> int | None:
    """Raises InvalidArgument."""
    return None if state.get(name) is None else count_of(state[name], name)


class Saved(NamedTuple):
    clean: Moment | None
    faulty: dict[Machine, int]
    """The step at which each device was confirmed."""
    wrong_collective_step: int | None = None
    """The first step in which the model is known to have taken wrong data from a collective."""
    counters: tuple[tuple[str, int], ...] = ()
    """What the sources keep, by name."""

    def write(self) -> dict[str, Any]:
        """torch.distributed.checkpoint does not split a tuple, so the keys never change."""
        return clean_fields(self.clean) | {
            "faulty_devices": tuple((*machine, step) for machine, step in self.faulty.items()),
            "wrong_collective_step": self.wrong_collective_step,
            "counters": self.counters,
        }

    @classmethod
    def read(cls, state: Mapping[str, Any]) -> Saved:
        """States of earlier releases lack some or all entries. Raises InvalidArgument."""
        try:
            faulty = {
                Machine(text_of(host, "host"), text_of(gpu, "gpu")): count_of(step, "step")
                for host, gpu, step in state.get("faulty_devices", ())
            }
        except (TypeError, ValueError) as error:
            raise InvalidArgument("faulty_devices must hold (host, gpu, step) tuples") from error
        try:
            pairs = state.get("counters") or ()
            counters = tuple((text_of(name, "name"), count_of(x, "count")) for name, x in pairs)
        except (TypeError, ValueError, RuntimeError) as error:
            raise InvalidArgument("counters must hold (name, count) tuples") from error
        step, time = optional_count(state, "last_clean_step"), state.get("last_clean_time")
        if time is not None and not (isinstance(time, (int, float)) and 0 <= time < math.inf):
            raise InvalidArgument("last_clean_time must be a Unix time or None")
        updates = optional_count(state, "last_clean_optimizer_step")
        clean = None if step is None else Moment(step, time, updates)
        return cls(clean, faulty, optional_count(state, "wrong_collective_step"), counters)
