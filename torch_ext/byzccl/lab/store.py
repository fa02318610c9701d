# SPDX-License-Identifier: MIT
"""Stores results in one SQLite file, safe against killed processes and concurrent writers."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import sqlite3
import struct
import sys
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from byzccl.lab.experiment import Experiment

STORE = "results.sqlite"
"""The name of the file in a folder of results."""
FORMAT = 1
FIRST_FIELDS = frozenset({
    "system", "engine", "workers", "byzantine", "servers", "byzantine_servers", "graph", "rule",
    "f", "f_servers", "attack", "server_attack", "steps", "seed", "data", "model", "partition",
    "batch", "lr", "schedule", "momentum", "local_steps", "quorum", "server_quorum",
    "gather_every", "filters", "learn", "integrity", "evaluations", "exact", "delays", "timeout",
})  # fmt: skip
"""The fields that every stored experiment has.

The default of a field added later must never change, and must reproduce what the lab did before the
field existed.
"""
FLOCK = "hhqqi"  # struct flock of 64-bit Linux: type, whence, start, length, process
BRIEF_OUTCOME = "json_remove(outcome, '$.heard', '$.experiment', '$.versions')"
"""The outcome without its bulky `heard`, which no list or page shows, and the fields in Row."""
FINAL_VALUES = (
    f"json_remove({BRIEF_OUTCOME}, '$.curve', '$.spread', '$.node_accuracy', '$.node_spread')"
)
SCHEMA = """
CREATE TABLE IF NOT EXISTS runs (
  id INTEGER PRIMARY KEY,
  key TEXT NOT NULL UNIQUE,      -- of settings and code together
  settings_key TEXT NOT NULL,    -- of the settings alone
  code TEXT NOT NULL,            -- version of the code
  settings TEXT NOT NULL,        -- JSON: every field of the experiment
  environment TEXT,              -- JSON: versions and machine
  state TEXT NOT NULL CHECK (state IN ('begun', 'failed', 'done')),
  attempts INTEGER NOT NULL DEFAULT 0,
  begun REAL, ended REAL,        -- seconds since 1970
  outcome TEXT,                  -- JSON, once done
  error TEXT                     -- once failed
);
CREATE INDEX IF NOT EXISTS runs_by_settings ON runs (settings_key);
CREATE VIEW IF NOT EXISTS curves AS
  SELECT runs.key AS key, json_extract(point.value, '$[0]') AS step,
         json_extract(point.value, '$[1]') AS seconds, json_extract(point.value, '$[2]') AS accuracy
  FROM runs, json_each(runs.outcome, '$.curve') AS point;
"""


@dataclass(frozen=True)
class Row:
    """One run as the store has it."""

    id: int
    key: str
    code: str
    settings: dict[str, Any]
    environment: dict[str, Any] | None
    state: str  # begun (running, or killed), failed, done
    attempts: int
    begun: float | None
    ended: float | None
    outcome: dict[str, Any] | None
    error: str | None
    reused: float | None = None
    """When a sweep last found the run done."""


def text_of(settings: Mapping[str, Any]) -> str:
    return json.dumps(settings, sort_keys=True, separators=(",", ":"), allow_nan=False)


def _later_defaults() -> dict[str, Any]:
    return {one.name: one.default for one in fields(Experiment) if one.name not in FIRST_FIELDS}


def _identity(settings: Mapping[str, Any]) -> str:
    """Leaves out later fields that have their default, so that a new field changes no key."""
    later = _later_defaults().items()
    return text_of(dict(item for item in settings.items() if item not in later))


def settings_key(settings: Mapping[str, Any]) -> str:
    return hashlib.sha256(_identity(settings).encode()).hexdigest()[:16]


def key_of(settings: Mapping[str, Any], code: str) -> str:
    """The key of a run: the same settings on the same code are the same run."""
    return hashlib.sha256(f"{_identity(settings)}\n{code}".encode()).hexdigest()[:16]


class Store:
    """The results in one file. Each process opens its own Store, after any fork.

    Every change is one transaction, so a killed process leaves no partial record. Writers wait for
    one another for up to a minute. The process that executes a run locks one byte of the file
    PATH-claims, at the row's id. The operating system releases that lock however the process ends.
    """

    def __init__(self, path: Path) -> None:
        """Opens or creates the file. Raises ValueError if it is not a store of this format."""
        self.path = path
        self._attempts: dict[str, tuple[float, str]] = {}
        """The beginning and the environment of each run that this Store has claimed."""
        path.parent.mkdir(parents=True, exist_ok=True)
        self._claims = open(f"{path}-claims", "ab")  # noqa: SIM115  # closed by close()
        # Serialize opening: SQLite does not wait if two processes switch a new file to WAL at once.
        fcntl.lockf(self._claims, fcntl.LOCK_EX, 1, 0, os.SEEK_SET)
        try:
            self._base = sqlite3.connect(path, timeout=60, isolation_level=None)
            self._base.row_factory = sqlite3.Row
            self._base.execute("PRAGMA journal_mode = WAL")
            with self._transaction():
                (found,) = self._base.execute("PRAGMA user_version").fetchone()
                if found == 0:
                    for statement in SCHEMA.split(";\n"):
                        self._base.execute(statement)
                    self._base.execute(f"PRAGMA user_version = {FORMAT}")
        except sqlite3.Error as error:
            raise ValueError(f"{path} cannot be used as a store of results: {error}") from None
        finally:
            fcntl.lockf(self._claims, fcntl.LOCK_UN, 1, 0, os.SEEK_SET)
        if found not in (0, FORMAT):
            raise ValueError(f"{path} has format {found}, and this byzccl reads format {FORMAT}")

    def close(self) -> None:
        """Closes the file and releases this process's claims on runs."""
        self._base.close()
        self._claims.close()

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _transaction(self) -> sqlite3.Connection:
        """Begins a transaction. The with block commits it, or rolls it back on an exception."""
        self._base.execute("BEGIN IMMEDIATE")
        return self._base

    def claim(
        self, settings: Mapping[str, Any], code: str, environment: Mapping[str, Any],
        again: bool = False,
    ) -> str | None:  # fmt: skip
        """Begins a run and returns its key; None if it is done already or runs elsewhere.

        With `again`, a completed run is started anyway, and its record is kept until finish(). The
        claim ends with finish(), fail() or the end of this process.
        """
        key = key_of(settings, code)
        with self._transaction():
            self._base.execute(
                "INSERT INTO runs (key, settings_key, code, settings, state) "
                "VALUES (?, ?, ?, ?, 'begun') ON CONFLICT (key) DO NOTHING",
                (key, settings_key(settings), code, text_of(settings)),
            )
            found = self._base.execute("SELECT id, state FROM runs WHERE key = ?", (key,))
            number, state = found.fetchone()
            if (state == "done" and not again) or not self._lock(number):
                return None
            self._attempts[key] = time.time(), text_of(environment)
            self._base.execute("UPDATE runs SET attempts = attempts + 1 WHERE id = ?", (number,))
            self._base.execute(
                "UPDATE runs SET state = 'begun', begun = ?, environment = ? "
                "WHERE id = ? AND state != 'done'",
                (*self._attempts[key], number),
            )
        return key

    def finish(self, key: str, outcome: Mapping[str, Any]) -> None:
        """Records the outcome of a claimed run."""
        self._end(key, "done", text_of(outcome), None)

    def fail(self, key: str, error: str) -> None:
        """Records why a claimed run failed, unless an earlier attempt has completed it."""
        self._end(key, "failed", None, error)

    def reuse(self, keys: Iterable[str]) -> None:
        """Lets those of these runs that are done count instead of the runs of other code so far."""
        with self._transaction():
            # Only a sweep adds this table, so that a read-only file of an earlier release opens.
            self._base.execute(
                "CREATE TABLE IF NOT EXISTS reuses (key TEXT PRIMARY KEY, reused REAL)"
            )
            self._base.executemany(
                "REPLACE INTO reuses SELECT key, ? FROM runs WHERE key = ? AND state = 'done'",
                ((time.time(), key) for key in keys),
            )

    def _end(self, key: str, state: str, outcome: str | None, error: str | None) -> None:
        attempt = self._attempts.pop(key, (None, None))  # A sweep also ends its dead child's run.
        with self._transaction():
            self._base.execute(
                "UPDATE runs SET state = ?, ended = ?, outcome = ?, error = ?, "
                "begun = ifnull(?, begun), environment = ifnull(?, environment) "
                "WHERE key = ? AND (state != 'done' OR ? = 'done')",
                (state, time.time(), outcome, error, *attempt, key, state),
            )
            (number,) = self._base.execute("SELECT id FROM runs WHERE key = ?", (key,)).fetchone()
        fcntl.lockf(self._claims, fcntl.LOCK_UN, 1, number, os.SEEK_SET)

    def _lock(self, number: int) -> bool:
        try:
            fcntl.lockf(self._claims, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, number, os.SEEK_SET)
        except OSError:
            return False
        return True

    def running(self, row: Row) -> bool:
        """Whether another process has claimed the run. This process's own claims do not count."""
        asked = struct.pack(FLOCK, fcntl.F_WRLCK, os.SEEK_SET, row.id, 1, 0)
        kind, *_ = struct.unpack(FLOCK, fcntl.fcntl(self._claims, fcntl.F_GETLK, asked))
        return bool(kind != fcntl.F_UNLCK)

    def state_of(self, row: Row) -> str:
        """The row's state, with "running" or "interrupted" in place of "begun"."""
        if row.state != "begun":
            return row.state
        return "running" if self.running(row) else "interrupted"

    def wait_for(self, key: str) -> None:
        """Returns once no other process has claimed the run."""
        row = self.row(key)
        if row is not None and row.state != "done":
            fcntl.lockf(self._claims, fcntl.LOCK_EX, 1, row.id, os.SEEK_SET)
            fcntl.lockf(self._claims, fcntl.LOCK_UN, 1, row.id, os.SEEK_SET)

    def row(self, key: str) -> Row | None:
        """The run with its whole outcome."""
        return next(iter(self._rows("WHERE key = ?", (key,), "outcome")), None)

    def of_settings(self, settings: Mapping[str, Any]) -> list[Row]:
        """The runs with these settings, whatever the code, oldest first, with BRIEF_OUTCOME."""
        return self._rows("WHERE settings_key = ?", (settings_key(settings),))

    def rows(self, curves: bool = True) -> list[Row]:
        """All runs, in the order in which they were first begun, with BRIEF_OUTCOME.

        Without `curves`, the outcomes also lack their values for each step and node.
        """
        return self._rows("", (), BRIEF_OUTCOME if curves else FINAL_VALUES)

    def _rows(self, where: str, values: tuple[str, ...], shown: str = BRIEF_OUTCOME) -> list[Row]:
        has_reuses = self._base.execute("PRAGMA table_info(reuses)").fetchall()
        reused = "(SELECT reused FROM reuses WHERE reuses.key = runs.key)" if has_reuses else "NULL"
        found = self._base.execute(
            "SELECT id, key, code, settings, environment, state, attempts, begun, ended, "
            f"{shown} AS outcome, error, {reused} AS reused FROM runs {where} ORDER BY id",
            values,
        )
        later, rows = _later_defaults(), []
        for columns in map(dict, found):
            for name in ("settings", "environment", "outcome"):
                if columns[name] is not None:
                    columns[name] = _DECODER.decode(columns[name])
            columns["settings"] = later | columns["settings"]
            rows.append(Row(**columns))
        return rows


# All runs share one copy of each key.
_DECODER = json.JSONDecoder(object_pairs_hook=lambda pairs: {sys.intern(k): v for k, v in pairs})
