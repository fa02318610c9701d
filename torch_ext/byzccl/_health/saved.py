# SPDX-License-Identifier: MIT
"""What a checkpoint keeps of the ranks' health. It names devices, because ranks get new numbers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from byzccl._inputs.arguments import count_of, text_of
from byzccl.errors import InvalidArgument
from byzccl.machine import Machine


class Saved(NamedTuple):
    last_clean_step: int | None
    faulty: dict[Machine, int]
    """The step at which each device was confirmed."""

    def write(self) -> dict[str, Any]:
        """The devices are one tuple, which torch.distributed.checkpoint does not split."""
        devices = tuple((*machine, step) for machine, step in self.faulty.items())
        return {"last_clean_step": self.last_clean_step, "faulty_devices": devices}

    @classmethod
    def read(cls, state: Mapping[str, Any]) -> Saved:
        """States of earlier releases lack both entries. Raises InvalidArgument."""
        try:
            faulty = {
                Machine(text_of(host, "host"), text_of(gpu, "gpu")): count_of(step, "step")
                for host, gpu, step in state.get("faulty_devices", ())
            }
        except (TypeError, ValueError) as error:
            raise InvalidArgument("faulty_devices must hold (host, gpu, step) tuples") from error
        clean = state.get("last_clean_step")
        return cls(None if clean is None else count_of(clean, "last_clean_step"), faulty)
