# SPDX-License-Identifier: MIT
"""The options that say what follows when a device is confirmed as faulty."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from byzccl._health.verdict import Verdict
from byzccl._inputs.arguments import shortened, type_name
from byzccl._inputs.user_input import user_path
from byzccl.errors import InvalidArgument

OnFault: TypeAlias = str | Callable[[Verdict], object]
""" "warn", "raise", or a function that gets the Verdict."""


class Settings(NamedTuple):
    """The same on all ranks."""

    exclude_file: Path | None = None
    on_fault: OnFault = "warn"
    enforces: bool = False
    """Whether a confirmed device's gradient is left out, and a damaged replica is healed."""


def settings_of(arguments: Mapping[str, Any]) -> Settings:
    """Reads `exclude_file`, `on_fault`, `enforce` and `against`, each of which may be missing.

    Raises InvalidArgument.
    """
    file, on_fault = arguments.get("exclude_file"), arguments.get("on_fault", "warn")
    if file is not None and not isinstance(file, (str, os.PathLike)):
        raise InvalidArgument(f"exclude_file must be a path, got {type_name(file)}")
    if not (on_fault in ("warn", "raise") if isinstance(on_fault, str) else callable(on_fault)):
        got = shortened(repr(on_fault))
        raise InvalidArgument(f'on_fault must be "warn", "raise" or a function, got {got}')
    enforce = bool(arguments.get("enforce", True))
    path = user_path(file).absolute() if file is not None and enforce else None
    return Settings(path, on_fault, enforce and arguments.get("against") == "faults")
