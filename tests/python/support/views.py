# SPDX-License-Identifier: MIT
"""Reads a run log, as a user's script would or as the views do."""

import json
import tempfile
from pathlib import Path

from byzccl._cli.views.files import RunFiles


def entries_of(log):
    return [json.loads(line) for line in Path(log).read_text().splitlines()]


def follow(entries):
    """Returns the view of a log with these entries."""
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "run.jsonl")
        log.write_text("".join(json.dumps(each) + "\n" for each in entries))
        return RunFiles(log).view()
