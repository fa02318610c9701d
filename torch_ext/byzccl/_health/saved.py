# SPDX-License-Identifier: MIT
"""What a checkpoint keeps of the ranks' health. It names devices, because ranks get new numbers."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from byzccl._inputs.arguments import count_of, text_of
from byzccl.errors import InvalidArgument
from byzccl.machine import Machine


class Saved(NamedTuple):
    last_clean_step: int | None
    faulty: dict[Machine, int]
    """The step at which each device was confirmed."""
    last_clean_time: float | None = None
    wrong_collective_step: int | None = None
    """The first step in which the model is known to have taken wrong data from a collective."""

    def write(self) -> dict[str, Any]:
        """The devices are one tuple, which torch.distributed.checkpoint does not split."""
        devices = tuple((*machine, step) for machine, step in self.faulty.items())
        return {
            "last_clean_step": self.last_clean_step,
            "last_clean_time": self.last_clean_time,
            "faulty_devices": devices,
            "wrong_collective_step": self.wrong_collective_step,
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
        clean, wrong = (
            None if state.get(name) is None else count_of(state[name], name)
            for name in ("last_clean_step", "wrong_collective_step")
        )
        time = state.get("last_clean_time")
        if time is not None and not (isinstance(time, (int, float)) and 0 <= time < math.inf):
            raise InvalidArgument("last_clean_time must be a Unix time or None")
        return cls(clean, faulty, time, wrong)
