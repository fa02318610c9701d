# SPDX-License-Identifier: MIT
"""Chooses the checkpoint from which a job should resume, by its files' times and the run log."""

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
    """The Unix time at which its last file was written."""
    status: str
    """It is "clean", "unchecked" or "may be damaged"."""


def checkpoints_in(folder: Path, pattern: str | None, reader: _C.LogReader) -> list[Checkpoint]:
    """Works like list_checkpoints(), for a log that has been read."""
    return [Checkpoint(*each) for each in reader.checkpoints_in(folder, _glob(pattern))]


def _glob(pattern: str | None) -> bytes | None:
    return None if pattern is None else os.fsencode(text_of(pattern, "pattern"))


def _paths(folder: object, log: object) -> tuple[Path, Path]:
    def path(name: str, value: object) -> Path:
        if not isinstance(value, (str, os.PathLike)):
            raise InvalidArgument(f"{name} must be a path, got {type_name(value)}")
        return user_path(value)

    return path("folder", folder), path("log", log)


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
    checkpoints. Before a job's first run, the folder and the log need not exist. If it returns None
    although list_checkpoints() finds some, a job should stop instead of starting from scratch.

    Raises InvalidArgument for invalid types and values, and if `log` is no run log. Raises OSError
    if a file cannot be read.

    Args:
        log: the file that all runs of the job were given as `log`. Its rotated parts and the logs
            of the job's other models are read too.
        pattern: a glob below `folder` that matches the checkpoints, which are files or folders. By
            default, they are the files that end in .pt, .pth, .pth.tar, .ckpt or .safetensors, and
            the folders with names such as checkpoint-500, step_500 or 500. A name that ends in
            .new, .partial or .tmp counts as unfinished, unless the pattern ends in the same way.
        allow_unchecked: also accepts a checkpoint about which no check says anything, such as the
            last one of a healthy run. A job then loses no steps in an ordinary restart.
    """
    return _C.newest_clean_checkpoint(*_paths(folder, log), _glob(pattern), bool(allow_unchecked))


def list_checkpoints(
    folder: str | os.PathLike[str], log: str | os.PathLike[str], *, pattern: str | None = None
) -> list[Checkpoint]:
    """Returns the checkpoints in `folder`, the newest first. There are none before the first run.

    It takes the arguments of newest_clean_checkpoint(), and raises the same errors.
    """
    return [Checkpoint(*each) for each in _C.list_checkpoints(*_paths(folder, log), _glob(pattern))]


def deletable_checkpoints(
    folder: str | os.PathLike[str], log: str | os.PathLike[str], *, pattern: str, keep: int
) -> list[Path]:
    """Returns the checkpoints that no restart needs, the newest first. It deletes nothing.

    It leaves out the newest `keep`, the newest clean one, and the one that a restart would take if
    a fault were found now. Call it on one rank, after a save. `pattern` has no default, which would
    also match other files. The arguments and errors are otherwise those of
    newest_clean_checkpoint().
    """
    glob = os.fsencode(text_of(pattern, "pattern"))
    return _C.deletable_checkpoints(
        *_paths(folder, log), glob, min(count_of(keep, "keep"), 1 << 30)
    )
