# SPDX-License-Identifier: MIT
"""What the adapters do when a framework saves, deletes or loads a checkpoint.

Only rank 0 calls the functions that take a log, because no other rank need see that file.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch.distributed as dist

from byzccl._base.interrupts import is_interrupt
from byzccl._base.settings import settings_of
from byzccl._base.user_input import error_line
from byzccl._messages import say
from byzccl._monitor.checkpoints import (
    deletable_checkpoints,
    list_checkpoints,
    newest_clean_checkpoint,
)
from byzccl._training import robust_state
from byzccl._training.robust import Robust
from byzccl.errors import Error, FaultyDeviceError, InvalidArgument

_OF_ONE_RANK = re.compile("rank|rng_state|random_states")
"""Another rank may still be writing such a file."""


def log_of(robust: Robust | None, *keywords: Mapping[str, Any] | None) -> Path | None:
    """Returns the run log: that of `robust`, or else of the `keywords` or the environment."""
    if robust is not None and robust._watch is not None:
        monitor = robust._job.monitor
        path = monitor.reporter.log.path
        # A second model writes beside the environment's log, whose readers take in both.
        if path is not None and not (
            monitor.settings.is_log_preset and path == monitor.settings.log
        ):
            return Path(path)
    given = (each["log"] for each in keywords if each and each.get("log") is not None)
    return settings_of({"log": next(given, None)}).log


def check_model(robust: Robust | None) -> None:
    """Call it only where all ranks do. Raises FaultyDeviceError as `on_fault` says."""
    if robust is None or robust._watch is None:
        return
    try:
        robust.check_model()
    except Error as error:  # A lack of memory, say, must not cost the checkpoint.
        if isinstance(error, FaultyDeviceError) or is_interrupt(error):
            raise
        say("model-not-searched", error=error_line(error))


def record(robust: Robust | None, checkpoint: str | os.PathLike[str]) -> None:
    """Gives the log the identity of what the framework has just saved. Call it on rank 0."""
    if robust is None or robust._watch is None or log_of(robust) is None:
        return
    path = Path(checkpoint)
    with suppress(OSError):  # The times of its files then date it.
        files = [each for each in (path, *path.rglob("*")) if each.is_file()]
        whole = [x for x in files if x == path or not _OF_ONE_RANK.search(x.name)]
        robust._record_checkpoint(path, whole)


def protected(folder: Path, log: Path, pattern: str, keep: int = 0) -> set[Path]:
    """Returns the checkpoints that no rotation may delete, which include the newest `keep`."""
    try:
        deletable = deletable_checkpoints(folder, log, keep=keep, pattern=pattern)
    except (Error, OSError) as error:
        say("checkpoints-kept", folder=folder, error=error_line(error))
        deletable = []
    return set(folder.glob(pattern)).difference(deletable)


def latest(folders: Sequence[Path], log: Path, pattern: str) -> Path | None:
    """Returns the newest checkpoint that is clean or unchecked, or None if there are none at all.

    Raises InvalidArgument if all may be damaged.
    """
    found = [each for folder in folders for each in list_checkpoints(folder, log, pattern=pattern)]
    chosen = {
        newest_clean_checkpoint(folder, log, pattern=pattern, allow_unchecked=True)
        for folder in folders
    }
    if accepted := [each for each in found if each.path in chosen]:
        return max(accepted, key=lambda each: each.time).path
    if found:
        raise InvalidArgument(
            f"every checkpoint in {folders[0]} may be damaged; `byzccl report {log}` says why. To "
            "resume from one all the same, give its path. To start from scratch, move them away"
        )
    return None


def may_be_damaged(checkpoint: str | os.PathLike[str], log: Path) -> bool:
    """Raises InvalidArgument and OSError if the log cannot be read."""
    path = Path(os.path.realpath(checkpoint))
    found = list_checkpoints(path.parent, log, pattern=glob.escape(path.name))
    return any(each.status == "may be damaged" for each in found)


def warn_if_doubtful(checkpoint: str | os.PathLike[str], log: Path | None) -> None:
    """The program has named the checkpoint, so an unreadable log must not keep it from loading."""
    with suppress(Error, OSError):
        if log is not None and may_be_damaged(checkpoint, log):
            say("checkpoint-doubtful", checkpoint=checkpoint)


def from_first_rank(decide: Callable[[], Any]) -> Any:
    """Returns rank 0's result of `decide` on all ranks, which raise InvalidArgument if it fails."""
    outcome: list[Any] = [None, None]
    if not dist.is_initialized() or dist.get_rank() == 0:
        try:
            outcome[0] = decide()
        except (Error, OSError) as error:
            outcome[1] = str(error)
    if dist.is_initialized():
        dist.broadcast_object_list(outcome)
    if outcome[1] is not None:
        raise InvalidArgument(outcome[1])
    return outcome[0]


def load_empty_state(robust: Robust, updates: int | None) -> None:
    """Resumes without a state of byzccl. The run log must learn of this load, as of any other."""
    rank = dist.get_rank() if dist.is_initialized() else 0
    robust.load_state_dict(robust_state.empty(robust._voters, rank, updates))


def restart_state(robust: Robust, reason: object, updates: int) -> None:
    """Warns that a checkpoint has no usable state, and continues from the framework's step."""
    say("state-unusable", reason=reason, updates=updates)
    load_empty_state(robust, updates)
