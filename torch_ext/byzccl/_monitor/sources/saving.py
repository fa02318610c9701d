# SPDX-License-Identifier: MIT
"""The two blocks that the results of robustify() and verify() offer for saves and rollbacks."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from byzccl import _C
from byzccl._base.timeouts import Timeout
from byzccl._base.user_input import error_line
from byzccl._monitor.checkpoints import path_argument
from byzccl._monitor.monitor import Monitor
from byzccl._monitor.sources.model_check import TIMEOUT, ModelCheck
from byzccl._monitor.sources.saves import Saves
from byzccl.errors import Error

_WAIT_AFTER_ERROR = 10.0
"""In seconds. The other ranks may be waiting for this one in a collective."""


class Saving(ABC):
    _saves: Saves
    _model_check: ModelCheck

    @abstractmethod
    def _position(self) -> tuple[Monitor, int]:
        """Returns the monitor, and the number of the next step."""

    @abstractmethod
    def check_model(self, timeout: Timeout = TIMEOUT) -> bool: ...

    @contextmanager
    def saving(
        self, path: str | os.PathLike[str], *, all_ranks: bool = False, timeout: Timeout = TIMEOUT
    ) -> Iterator[Path]:
        """Saves a checkpoint of any format, which is a file or a folder.

            with robust.saving("run/step-500.pt") as new:
                torch.save(state, new)

        It searches the model, and yields another path to write to. When the block ends, that
        replaces `path`, and the run log records its step and content. After an exception, `path`
        stays as it was.

        Raises FaultyDeviceError for a damaged model, as `on_fault` says. Raises InvalidArgument if
        the block writes nothing, or if `path` holds the run log or the working directory.

        Args:
            all_ranks: whether all ranks enter the block and write to one folder on shared storage,
                as with torch.distributed.checkpoint. The block then begins with check_model(), and
                waits for the other ranks for up to `timeout`. If it fails on one rank, the others
                raise Error. Without `all_ranks`, it waits for no other rank.
        """
        (monitor, step), final = self._position(), path_argument("path", path)
        with ExitStack() as stack:
            made: list[_C.NewCheckpoint] = []

            def begin() -> None:
                made.append(_C.NewCheckpoint(monitor.reporter, final, step))
                stack.callback(made[0].close)

            if not all_ranks:
                self._saves.inspect(is_certain=True)
                begin()
                yield _C.NewCheckpoint.unfinished(final)
                made[0].finish()
                return
            self.check_model(timeout)
            with self._together(timeout):
                self._saves.inspect(is_certain=True)
                if monitor.ranks.speaks():
                    begin()
            with self._together(timeout):
                yield _C.NewCheckpoint.unfinished(final)
            with self._together(timeout):
                for each in made:
                    each.finish()

    @contextmanager
    def _together(self, timeout: Timeout) -> Iterator[None]:
        """All ranks wait for each other after the block, and raise if it has failed on any."""
        monitor, step = self._position()
        try:
            yield
        except Exception as error:
            with suppress(Error):
                self._model_check.meet(monitor, step, error_line(error), _WAIT_AFTER_ERROR)
            raise
        if failure := self._model_check.meet(monitor, step, "", timeout):
            raise Error(f"another rank could not save the checkpoint: {failure}")

    def _record_checkpoint(self, path: Path, files: Sequence[Path]) -> None:
        """Records what a framework has just saved, by those of its `files` that are complete."""
        monitor, step = self._position()
        _C.record_checkpoint(monitor.reporter, path, files, step)

    @contextmanager
    def allow_damage(self) -> Iterator[None]:
        """Lets the program deal with a damaged model itself, within a block.

        No save is refused in it, so you can store the model for debugging, or read its state for a
        rollback. Damage in its steps stops no job, as a range test of learning rates needs. The
        damage is still reported, and a faulty device or a wrong collective still stops the job. A
        block with steps or check_model() must be on all ranks.
        """
        monitor, step = self._position()
        monitor.core.allow_damage(step)
        try:
            yield
        finally:
            monitor.core.end_allowance(self._position()[1])
