# SPDX-License-Identifier: MIT
"""Keeps the programs and pickles of release 0.1.0 working. New code uses none of this."""

from __future__ import annotations

import sys
import warnings
from contextlib import AbstractContextManager
from types import ModuleType
from typing import Any

import torch

from byzccl.errors import InvalidArgument


class WrongType(InvalidArgument, TypeError, AttributeError):
    """An argument has the wrong type. Release 0.1.0 raised TypeError or AttributeError."""


class UnknownGroup(InvalidArgument, RuntimeError):
    """No process group has that name. Release 0.1.0 raised RuntimeError."""


def injecting(**faults: Any) -> AbstractContextManager[None]:
    """Adds the deprecated arguments `tamper`, `delay_ms` and `deceit` to the injected faults."""
    from byzccl import injection  # which imports this module

    absent = vars(injection.Injection())
    given = {name: value for name, value in faults.items() if value != absent[name]}
    if given:
        names = ", ".join(f"{name}=" for name in given)
        warnings.warn(
            f"{names} is deprecated here: use `with byzccl.attack.inject({names}...)`",
            DeprecationWarning,
            stacklevel=3,
        )
    return injection.inject(**vars(injection.current()) | given)


def report_fields(pickled: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields of a pickled Report, with those that release 0.1.0 did not have."""
    return {
        "fused": False,
        "participating": tuple(range(pickled["n"])),
        "healed": (),
        "waits": torch.empty(0, dtype=torch.float64, device="cpu"),
    } | pickled


def add_old_modules(package: ModuleType) -> None:
    """Makes `byzccl.before` importable. Pickled pre-aggregations name it as their module."""
    sys.modules["byzccl.before"] = vars(package)["before"] = package.pre_aggregations
