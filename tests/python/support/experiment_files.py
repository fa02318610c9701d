# SPDX-License-Identifier: MIT
"""Checks how the lab handles any bytes in an experiment file. Tests and the fuzzer use it."""

import json
import re
from dataclasses import asdict
from pathlib import Path

from byzccl.lab import fields
from byzccl.lab.checks import checked
from byzccl.lab.experiment import Experiment


def experiments(path: Path) -> list[Experiment]:
    """Returns the first ten experiments of each table, as a sample of its combinations."""
    tables = fields.tables(fields.read_toml(path), {})
    return [checked(one) for table in tables for one in fields.combinations(table)[:10]]


def expect_experiments_or_a_clear_error(path: Path) -> None:
    """Asserts that the file gives valid, storable experiments or names the cause of its error."""
    try:
        json.dumps([asdict(one) for one in experiments(path)], allow_nan=False)
    except ValueError as error:
        names = "|".join([re.escape(str(path)), "runs", *fields.HELP])
        if not re.search(rf"(?<!\w)({names})(?!\w)", str(error)):
            raise AssertionError(f"names neither the file nor a field: {error}") from error
