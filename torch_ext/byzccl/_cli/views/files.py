# SPDX-License-Identifier: MIT
"""Keeps a view of each run in the files of a log, which csrc/health/history/reader.hpp reads."""

from __future__ import annotations

import errno
import os
import sys
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path

from byzccl import _C
from byzccl._cli.views.entries import Damage, Entry
from byzccl._cli.views.run_view import RunView, started, without_start

OnSteps = Callable[[RunView, _C.StepFold], object]
_MOST_VIEWS = 64
"""So many runs may write at once. The views of those that are silent longest are dropped."""


class RunFiles:
    def __init__(self, path: Path, silent_after: float | None = None) -> None:
        self.reader = _C.LogReader(path)
        self.damage = Damage()
        self._path, self._silent_after = path, silent_after
        self._views: dict[int, RunView] = {}
        """By the reader's number of the run, the one with the newest entry last."""
        self._newest: dict[Path, RunView] = {}
        """The run that has started last in each model's log."""
        self._waiting = defaultdict[int, list[Entry]](list)
        """The entries of runs without a start, until a step shows the number of ranks."""
        self._known: set[int] = set()

    def view(self, on_steps: OnSteps | None = None) -> RunView | None:
        """Reads the new entries, and returns the newest run, or None if no run has started.

        Raises OSError and ValueError.
        """
        reader = self.reader
        reader.read(self._add_entry, partial(self._add_steps, on_steps))
        if not reader.exists:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self._path))
        self.damage.count, self.damage.first = reader.skipped_lines, reader.first_skipped_line
        view = self._newest.get(self._path) or next(iter(self._newest.values()), None)
        if view is None:
            return None
        for run, each in self._views.items():
            each.began_damaged = reader.began_damaged(run)
        current = (self._views.get(run) for run in reader.current_runs())
        view.others = [each for each in current if each is not None and each is not view]
        view.gap, view.life.silent_after = reader.gap_at(sys.float_info.max), self._silent_after
        return view

    def _add_entry(self, run: int, entry: Entry) -> None:
        try:
            if entry["event"] == "start":
                log = self.reader.path_of(run)
                # A repeated start replaces the view of the steps before it in a new file.
                first = self._views.get(run)
                before = self._newest.get(log) if first is None else None
                view = started(entry, before)
                if first is not None:
                    view.follow(first, first.run)
                self._begin(run, view)
            elif (known := self._use(run)) is not None:
                known.add(entry)
            elif run not in self._known:
                self._waiting[run].append(entry)
        except (KeyError, IndexError, TypeError, OverflowError) as error:
            raise ValueError(f"no entry of a watch: {str(entry)[:80]}") from error

    def _add_steps(self, on_steps: OnSteps | None, run: int, steps: _C.StepFold) -> None:
        if run not in self._known:
            self._begin(run, without_start(steps, self._newest.get(self.reader.path_of(run))))
        if (view := self._use(run)) is not None:
            view.add_steps(steps)
            if on_steps is not None:
                on_steps(view, steps)

    def _begin(self, run: int, view: RunView) -> None:
        view.log = self.reader.path_of(run)
        if (before := self._newest.get(view.log)) is not None:
            before.others = []  # They would keep all earlier views alive.
        self._views[run] = self._newest[view.log] = view
        self._known.add(run)
        if len(self._views) > _MOST_VIEWS:
            del self._views[next(iter(self._views))]
        for entry in self._waiting.pop(run, ()):
            self._add_entry(run, entry)

    def _use(self, run: int) -> RunView | None:
        if (view := self._views.pop(run, None)) is not None:
            self._views[run] = view
        return view
