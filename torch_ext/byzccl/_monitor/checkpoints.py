# SPDX-License-Identifier: MIT
"""Chooses the checkpoint from which a job should resume, by the run log."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from byzccl import _C
from byzccl._base.arguments import count_of, text_of, type_name
from byzccl._base.user_input import user_path
from byzccl.errors import InvalidArgument


class Checkpoint(NamedTuple):
    """A checkpoint, with what the run log says about it."""

    path: Path
    time: float
    """The Unix time of its save, as the log has recorded it, or else that of its first file."""
    status: str
    """It is "clean", "unchecked" or "may be damaged"."""


def checkpoints_in(folder: Path, pattern: str | None, reader: _C.LogReader) -> list[Checkpoint]:
    """Works like list_checkpoints(), for a log that has been read."""
    return [Checkpoint(*each) for each in reader.checkpoints_in(folder, _glob(pattern))]


def _glob(pattern: str | None) -> bytes | None:
    return None if pattern is None else os.fsencode(text_of(pattern, "pattern"))


def path_argument(name: str, value: object) -> Path:
    if not isinstance(value, (str, os.PathLike)):
        raise InvalidArgument(f"{name} must be a path, got {type_name(value)}")
    return user_path(value)


def _paths(folder: object, log: object) -> tuple[Path, Path]:
    return path_argument("folder", folder), path_argument("log", log)


def newest_clean_checkpoint(
    folder: str | os.PathLike[str],
    log: str | os.PathLike[str],
    *,
    pattern: str | None = None,
    allow_unchecked: bool = False,
) -> Path | None:
    """Returns the newest checkpoint in `folder` that the run log shows to be clean, or None.

    A checkpoint is clean if it was saved before a check that all ranks passed, by a run that did
    not resume from a damaged one. One from Robust.saving() or an adapter is known by its content,
    and any other by the times of its files. The call changes no checkpoint and does not
    communicate. It logs a warning if it passes over newer checkpoints. Before a job's first run,
    the folder and the log need not exist. If it returns None although list_checkpoints() finds
    some, a job should stop instead of starting from scratch.

    Raises InvalidArgument for invalid types and values, if `log` is no run log, and if the choice
    would rest on times that contradict the steps in the names. Raises OSError if a file cannot be
    read.

    Args:
        log: the file that all runs of the job were given as `log`. Its rotated parts and the logs
            of the job's other models are read too.
        pattern: a glob below `folder` that matches the checkpoints, which are files or folders. By
            default, they are those that the log has recorded, the files that end in .pt, .pth,
            .pth.tar, .ckpt or .safetensors, and the folders with names such as checkpoint-500,
            step_500 or 500. A name that ends in .new, .partial or .tmp counts as unfinished, unless
            the pattern ends in the same way.
        allow_unchecked: also accepts a checkpoint about which no check says anything, such as the
            last one of a healthy run. A job then loses no steps in an ordinary restart.
    """
    return _C.newest_clean_checkpoint(*_paths(folder, log), _glob(pattern), bool(allow_unchecked))


def list_checkpoints(
    folder: str | os.PathLike[str], log: str | os.PathLike[str], *, pattern: str | None = None
) -> list[Checkpoint]:
    """Returns the checkpoints in `folder`, the newest first. There are none before the first run.

    It takes the arguments of newest_clean_checkpoint(), and raises the same errors, except for
    times that contradict the names.
    """
    return [Checkpoint(*each) for each in _C.list_checkpoints(*_paths(folder, log), _glob(pattern))]


def deletable_checkpoints(
    folder: str | os.PathLike[str], log: str | os.PathLike[str], *, pattern: str, keep: int
) -> list[Path]:
    """Returns the checkpoints that no restart needs, the newest first. It deletes nothing.

    It leaves out the newest `keep`, the newest clean one, and the one that a restart would take if
    a fault were found now. Call it on one rank, after a save. `pattern` has no default, which would
    also match other files. The arguments and errors are otherwise those of list_checkpoints().
    """
    glob = os.fsencode(text_of(pattern, "pattern"))
    return _C.deletable_checkpoints(
        *_paths(folder, log), glob, min(count_of(keep, "keep"), 1 << 30)
    )
