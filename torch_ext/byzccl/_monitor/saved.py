# SPDX-License-Identifier: MIT
"""What a checkpoint keeps of the ranks' health. It names devices, because ranks get new numbers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from byzccl import _C
from byzccl._base.arguments import count_of
from byzccl._base.machine import Machine
from byzccl._monitor.advice import Moment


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
        valid = _C.checked_state({name: state.get(name) for name in _NAMES})
        step = valid["last_clean_step"]
        clean = Moment(step, valid["last_clean_time"], valid["last_clean_optimizer_step"])
        faulty = {Machine(host, gpu): since for host, gpu, since in valid["faulty_devices"]}
        wrong_since = valid["wrong_collective_step"]
        return cls(None if step is None else clean, faulty, wrong_since, valid["counters"])


_NAMES = tuple(Saved(None, {}).write())
