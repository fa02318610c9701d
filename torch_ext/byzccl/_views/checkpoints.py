# SPDX-License-Identifier: MIT
"""Chooses the checkpoint from which a job should resume, by its files' times and the run log."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from byzccl import _C
from byzccl._compatibility import WrongType
from byzccl._inputs.arguments import text_of, type_name
from byzccl._inputs.user_input import user_path
from byzccl._messages import say
from byzccl._views.files import RunFiles
from byzccl._views.run_view import RunView, follow
from byzccl.errors import InvalidArgument


class Checkpoint(NamedTuple):
    path: Path
    time: float
    """When its last file was written."""
    status: str
    """It is "clean", "unchecked" or "may be damaged"."""


def checkpoints_in(folder: Path, pattern: str | None, view: RunView) -> list[Checkpoint]:
    """Returns the folder's checkpoints, the newest first. Raises InvalidArgument and OSError."""
    return [Checkpoint(*each) for each in _C.checkpoints_in(folder, _glob(pattern), view.checks)]


def _glob(pattern: str | None) -> bytes | None:
    return None if pattern is None else os.fsencode(pattern)


def newest_clean_checkpoint(
    folder: str | os.PathLike[str],
    log: str | os.PathLike[str],
    *,
    pattern: str | None = None,
    allow_unchecked: bool = False,
) -> Path | None:
    """Returns the newest checkpoint in `folder` that the run log shows to be clean, or None.

    A checkpoint is clean if it was saved before a check that all ranks passed, by a run that did
    not resume from a damaged one. Only the times of the files are read, so a copy must keep them.
    The call changes no file and does not communicate. It logs a warning if it passes over newer
    checkpoints. Before a job's first run, the folder and the log need not exist.

    Raises InvalidArgument for invalid types and values, and if `log` is no run log. Raises OSError
    if a file cannot be read.

    Args:
        log: the file that all runs of the job were given as `log`.
        pattern: a glob below `folder` that matches the checkpoints, which are files or folders. By
            default, they are the files that end in .pt, .pth, .pth.tar, .ckpt or .safetensors, and
            the folders with names such as checkpoint-500, step_500 or 500. A name that ends in
            .new, .partial or .tmp counts as unfinished, unless the pattern ends in the same way.
        allow_unchecked: also accepts a checkpoint about which no check says anything, such as the
            last one of a healthy run. A job then loses no steps in an ordinary restart.
    """
    for name, value in ("folder", folder), ("log", log):
        if not isinstance(value, (str, os.PathLike)):
            raise WrongType(f"{name} must be a path, got {type_name(value)}")
    pattern = None if pattern is None else text_of(pattern, "pattern")
    folder, log = user_path(folder), user_path(log)
    if not folder.exists():
        return None
    view = _read(log)
    checks = None if view is None else view.checks
    chosen, messages = _C.choose_checkpoint(
        folder, _glob(pattern), checks, log, bool(allow_unchecked)
    )
    for code, values in messages.items():
        say(code, **values)
    return chosen


def _read(log: Path) -> RunView | None:
    if not log.exists():
        return None
    try:
        with RunFiles(log) as files:
            view = follow(files.entries(has_ranks=False))
    except ValueError as error:
        raise InvalidArgument(f"{log} cannot be read: {error}") from error
    if view is None and files.damage.count:
        raise InvalidArgument(f"{log} is no run log, which has one JSON object in each line")
    return view
