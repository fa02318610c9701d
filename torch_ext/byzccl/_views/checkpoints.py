# SPDX-License-Identifier: MIT
"""Chooses the checkpoint from which a job should resume, by its files' times and the run log."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from byzccl import _C
from byzccl._compatibility import WrongType
from byzccl._inputs.arguments import text_of, type_name
from byzccl._inputs.user_input import user_path
from byzccl._messages import say
from byzccl._views.checks import Status
from byzccl._views.files import RunFiles
from byzccl._views.run_view import RunView, follow
from byzccl.errors import InvalidArgument

_FILE = re.compile(r"[^.].*\.(pt|pth|pth\.tar|ckpt|safetensors)")
_FOLDER = re.compile(r"((checkpoint|ckpt|epoch|iter|(global_)?step)[-_=]?)?\d+|[^.].*\.ckpt")


class Checkpoint(NamedTuple):
    path: Path
    time: float
    """When its last file was written."""
    status: Status


def checkpoints_in(folder: Path, pattern: str | None, view: RunView | None) -> list[Checkpoint]:
    """Returns the folder's checkpoints, the newest first. Raises InvalidArgument and OSError."""
    if pattern is None:
        paths = [
            p for p in folder.iterdir() if (_FOLDER if p.is_dir() else _FILE).fullmatch(p.name)
        ]
    elif not Path(pattern).parts or Path(pattern).is_absolute():
        raise InvalidArgument(f'pattern must be relative, as "step-*" is, got {pattern!r}')
    else:
        paths = list(folder.glob(pattern))
    found = []
    for path in paths:
        with suppress(FileNotFoundError):  # A running job removes its old checkpoints.
            files = path.rglob("*") if path.is_dir() else [path]
            if times := [file.stat().st_mtime for file in files if file.is_file()]:
                status = "unchecked" if view is None else view.checks.status(max(times))
                found.append(Checkpoint(path, max(times), status))
    return sorted(found, key=lambda each: (each.time, each.path), reverse=True)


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
            the folders with names such as checkpoint-500, step_500 or 500.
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
    found = checkpoints_in(folder, pattern, view := _read(log))
    if found and view is None:
        say("log-empty", path=log)
    accepted = ("clean", "unchecked") if allow_unchecked else ("clean",)
    chosen = next((each.path for each in found if each.status in accepted), None)
    remarks = "" if view is None else _remarks(view)
    if found and chosen != found[0].path:
        why = "is unchecked" if found[0].status == "unchecked" else found[0].status
        say(
            "checkpoint-skipped",
            newest=found[0].path,
            status=why,
            chosen=chosen or "None",
            remarks=remarks,
        )
    elif found and remarks:
        say("checkpoint-chosen", chosen=chosen, remarks=remarks)
    return chosen


def _remarks(view: RunView) -> str:
    incidents = [each.unit for each in view.faults if each.run == view.run]
    incidents += (each.unit for each in view.collectives if each.run == view.run)
    return "".join(incidents[:1]) + _C.caveat(view.unseen)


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
