# SPDX-License-Identifier: MIT
"""The options that say how devices are verified, and what follows when one is confirmed."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from byzccl._health.may_differ import Declaration, Replicated, declarations_of, replicated_of
from byzccl._health.verdict import Verdict
from byzccl._inputs.arguments import count_of, shortened, type_name
from byzccl._inputs.defaults import ON_FAULT, from_environment
from byzccl._inputs.user_input import user_path
from byzccl.errors import InvalidArgument

OnFault: TypeAlias = str | Callable[[Verdict], object]
""" "warn", "raise", "raise_if_damaged", or a function that gets the Verdict."""


class Settings(NamedTuple):
    """The same on all ranks."""

    exclude_file: Path | None = None
    on_fault: OnFault = "warn"
    enforces: bool = False
    """Whether a confirmed device's gradient is left out, and a damaged replica is healed."""
    verify_every: int = 0
    save_operands: str = ""
    """An absolute folder, or empty."""
    may_differ: tuple[Declaration, ...] = ()
    log: Path | None = None
    must_match: Replicated = ()
    is_log_preset: bool = False
    """Whether `log` comes from the environment, which gives it to every model."""


def steps_of(value: object, name: str) -> int:
    """Returns the period of a check. Raises InvalidArgument."""
    if isinstance(value, bool):
        raise InvalidArgument(f"{name} must be a number of steps, got {value}")
    return count_of(value, name)


def settings_of(arguments: Mapping[str, Any]) -> Settings:
    """Reads the keywords of Settings, `enforce` and `against`, each of which may be missing.

    The environment gives those that were left out. Raises InvalidArgument.
    """
    try:
        preset = from_environment(arguments)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None
    arguments = {**arguments, **preset}
    file, on_fault = arguments.get("exclude_file"), arguments.get("on_fault", "warn")
    folder, log = arguments.get("save_operands"), arguments.get("log")
    for name, value in ("exclude_file", file), ("save_operands", folder), ("log", log):
        if value is not None and not isinstance(value, (str, os.PathLike)):
            raise InvalidArgument(f"{name} must be a path, got {type_name(value)}")
    every = steps_of(arguments.get("verify_every", 0), "verify_every")
    if folder is not None and not every:
        raise InvalidArgument("save_operands needs verify_every")
    if not (on_fault in ON_FAULT if isinstance(on_fault, str) else callable(on_fault)):
        got = shortened(repr(on_fault))
        raise InvalidArgument(
            f'on_fault must be "warn", "raise", "raise_if_damaged" or a function, got {got}'
        )
    enforce = bool(arguments.get("enforce", True))
    path = user_path(file).absolute() if file is not None and enforce else None
    folder = "" if folder is None else str(user_path(folder).absolute())
    enforces = enforce and arguments.get("against") == "faults"
    may_differ = declarations_of(arguments.get("may_differ"))
    log = None if log is None else user_path(log).absolute()
    must_match = replicated_of(arguments.get("must_match"))
    return Settings(
        path, on_fault, enforces, every, folder, may_differ, log, must_match, "log" in preset
    )
