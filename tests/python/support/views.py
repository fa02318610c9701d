# SPDX-License-Identifier: MIT
"""Reads a run log, as a user's script would or as the views do."""

import json
import tempfile
from pathlib import Path

from byzccl._cli.views.files import RunFiles


def entries_of(log, event=None):
    """Returns all entries, or those of one event."""
    entries = map(json.loads, Path(log).read_text().splitlines())
    return [entry for entry in entries if event in (None, entry["event"])]


def top(cli, log, *flags):
    """Returns what `byzccl top --json` prints."""
    return json.loads(cli("top", log, "--json", *flags)[1])


def follow(entries):
    """Returns the view of a log with these entries."""
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "run.jsonl")
        log.write_text("".join(json.dumps(each) + "\n" for each in entries))
        return RunFiles(log).view()
