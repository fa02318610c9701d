# SPDX-License-Identifier: MIT
"""The options that say how devices are verified, and what follows when one is confirmed."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from byzccl import _C
from byzccl._base.arguments import count_of, shortened, type_name
from byzccl._base.may_differ import Declaration, Replicated, declarations_of, replicated_of
from byzccl._base.user_input import user_path
from byzccl._base.variables import ON_FAULT, variable
from byzccl._base.verdict import Verdict
from byzccl.errors import InvalidArgument

OnFault: TypeAlias = str | Callable[[Verdict], object]
""" "warn", "raise", "raise_if_damaged", or a function that gets the Verdict."""


class Settings(NamedTuple):
    """The same on all ranks. csrc/health/settings.hpp describes those that the core reads."""

    exclude_file: Path | None = None
    on_fault: str = "warn"
    enforces: bool = False
    verify_every: int = 0
    save_operands: str = ""
    """An absolute folder, or empty."""
    may_differ: tuple[Declaration, ...] = ()
    log: Path | None = None
    must_match: Replicated = ()
    is_log_preset: bool = False
    """Whether `log` comes from the environment, which gives it to every model."""
    verifies_by_default: bool = False
    trusts_ranks: bool = True
    on_faulty_device: Callable[[Verdict], object] | None = None
    """The function that was given as `on_fault`."""

    @property
    def stops(self) -> bool:
        return self.on_fault != "warn"


def steps_of(value: object, name: str) -> int:
    """Returns the period of a check. Raises InvalidArgument."""
    if isinstance(value, bool):
        raise InvalidArgument(f"{name} must be a number of steps, got {value}")
    return count_of(value, name)


def settings_of(arguments: Mapping[str, Any], only_observes: bool = False) -> Settings:
    """Reads the keywords of Settings, `enforce`, `integrity` and `threat`, which may be missing.

    Those that were left out come from the environment, or have their defaults. byzccl.verify()
    `only_observes`. Raises InvalidArgument.
    """
    file, folder = arguments.get("exclude_file"), arguments.get("save_operands")
    log = arguments.get("log")
    if is_log_preset := log is None and bool(variable("BYZCCL_LOG")):
        log = variable("BYZCCL_LOG")
    for name, value in ("exclude_file", file), ("save_operands", folder), ("log", log):
        if value is not None and not isinstance(value, (str, os.PathLike)):
            raise InvalidArgument(f"{name} must be a path, got {type_name(value)}")
    every, on_fault = arguments.get("verify_every"), arguments.get("on_fault")
    function, on_fault = (on_fault, None) if callable(on_fault) else (None, on_fault)
    if on_fault is not None and not (isinstance(on_fault, str) and on_fault in ON_FAULT):
        got = shortened(repr(on_fault))
        raise InvalidArgument(
            f'on_fault must be "warn", "raise", "raise_if_damaged" or a function, got {got}'
        )
    enforce = bool(arguments.get("enforce", True))
    enforces = enforce and not only_observes
    every = None if every is None else steps_of(every, "verify_every")
    every, is_omitted, on_fault = _C.resolve_settings(every, on_fault, enforces)
    if only_observes and is_omitted and not every:
        raise InvalidArgument("BYZCCL_VERIFY_EVERY is 0, so no step would be verified")
    if folder is not None and not every:
        raise InvalidArgument("save_operands needs verify_every")
    threat, integrity = arguments.get("threat"), arguments.get("integrity")
    return Settings(
        exclude_file=user_path(file).absolute() if file is not None and enforce else None,
        on_fault=on_fault,
        enforces=enforces,
        verify_every=every,
        save_operands="" if folder is None else str(user_path(folder).absolute()),
        may_differ=declarations_of(arguments.get("may_differ")),
        log=None if log is None else user_path(log).absolute(),
        must_match=replicated_of(arguments.get("must_match")),
        is_log_preset=is_log_preset,
        verifies_by_default=is_omitted and not only_observes,
        trusts_ranks=threat == "faults" or (threat is None and integrity in (None, "none")),
        on_faulty_device=function,
    )
