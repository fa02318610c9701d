# SPDX-License-Identifier: MIT
"""The choice of a checkpoint, from old logs, damaged logs and those of several models."""

import gzip
import json
import os
from pathlib import Path

import pytest

import byzccl
from byzccl import newest_clean_checkpoint

RELEASED = Path(__file__).parents[2] / "released"
INCIDENT = RELEASED / "7d41283" / "incident.jsonl"
CLEAN_TIME = 1798900253.0113394
"""That of the last passed check in INCIDENT."""


def save(path, time):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    os.utime(path, (time, time))
    return path


def status(folder, log, time):
    """Returns what the choice makes of a single checkpoint of that time."""
    save(folder / "1.pt", time)
    if newest_clean_checkpoint(folder, log):
        return "clean"
    is_accepted = newest_clean_checkpoint(folder, log, allow_unchecked=True)
    return "unchecked" if is_accepted else "may be damaged"


def around_the_fault(folder, log):
    return [status(folder, log, CLEAN_TIME + offset) for offset in (-0.01, 0.01)]


@pytest.mark.parametrize(
    "log", sorted(RELEASED.glob("*/*.jsonl")), ids=lambda log: f"{log.parent.name}-{log.stem}"
)
def test_the_logs_of_earlier_releases_give_the_same_choice_at_any_time(tmp_path, log):
    entries = [json.loads(line) for line in log.read_text().splitlines()]
    times = sorted({entry["time"] for entry in entries})
    statuses = [status(tmp_path, log, time + 1e-4) for time in (times[0] - 1, *times)]
    assert statuses[0] == "unchecked"
    if log.stem == "incident":
        checks = [entry for entry in entries if entry["event"] == "check"]
        failed = next(entry["time"] for entry in checks if not entry["passed"])
        assert status(tmp_path, log, failed + 1e-4) == "may be damaged"
        # Since 0.9.0, a check passes again once the faulty device's gradient is excluded.
        assert statuses[-1] == ("unchecked" if checks[-1]["passed"] else "may be damaged")


DAMAGE = {
    "cut at the end": lambda lines: [*lines, b'{"event":"check","time":17'],
    "zeros at the end": lambda lines: [*lines, b"\0" * 100],
    "appended to cut lines": lambda lines: [b'{"event":"step","ti' + line for line in lines],
    "other text": lambda lines: [line + b"loss 0.3\n" for line in lines],
    "text after entries": lambda lines: [line.rstrip() + b" done\n" for line in lines],
    "an array": lambda lines: [b"\xef\xbb\xbf[", *(x.rstrip() + b",\r\n" for x in lines), b"]"],
    "spaces": lambda lines: [json.dumps(json.loads(line)).encode() + b"\n" for line in lines],
    "no UTF-8": lambda lines: [x.replace(b'"passed"', b'"x":"\xff}","passed"') for x in lines],
    "a surrogate": lambda lines: [x.replace(b'"passed"', rb'"x":"\udcff","passed"') for x in lines],
    "no start": lambda lines: lines[1:],
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_lines_do_not_change_the_choice(log, tmp_path, damage):
    log.write_bytes(b"".join(DAMAGE[damage](INCIDENT.read_bytes().splitlines(keepends=True))))
    assert around_the_fault(tmp_path, log) == ["clean", "may be damaged"]


@pytest.mark.parametrize("has_oldest_part", [True, False])
def test_the_rotated_parts_are_read(tmp_path, has_oldest_part):
    lines = INCIDENT.read_text().splitlines(keepends=True)
    repeated = json.dumps(json.loads(lines[0]) | {"repeated": True}) + "\n"
    if has_oldest_part:
        (tmp_path / "run.jsonl.2").write_text("".join(lines[:3]))
    (tmp_path / "run.jsonl.1.gz").write_bytes(
        gzip.compress("".join([repeated, *lines[3:]]).encode())
    )
    (log := tmp_path / "run.jsonl").write_text(repeated)
    assert around_the_fault(tmp_path, log) == ["clean", "may be damaged"]


@pytest.mark.parametrize("content", [None, "", '{"event":"sta'])
def test_a_log_without_a_run_leaves_a_checkpoint_unchecked(log, tmp_path, caplog, content):
    if content is not None:
        log.write_text(content)
    assert newest_clean_checkpoint(tmp_path / "missing", log) is None
    assert newest_clean_checkpoint(tmp_path, log) is None and not caplog.messages
    assert status(tmp_path, log, CLEAN_TIME) == "unchecked" and "[log-empty]" in caplog.text


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        (None, "step-1.pt"),
        ("step-*", "step-1.pt"),
        ("*.new", "step-2.pt.new"),
        ("**/step-?.pt", "a/b/step-3.pt"),
        ("./*/", "a"),
        ("a/b/step-3.pt", "a/b/step-3.pt"),
    ],
)
def test_an_unfinished_file_is_no_checkpoint(tmp_path, pattern, expected):
    names = "step-1.pt", "step-2.pt.new", "a/b/step-3.pt", "step-4.pt.partial", "step-5.tmp/model"
    for index, name in enumerate(names):
        save(tmp_path / name, CLEAN_TIME - 0.01 + index / 1000)
    assert newest_clean_checkpoint(tmp_path, INCIDENT, pattern=pattern) == tmp_path / expected


@pytest.mark.parametrize(
    "entry",
    [
        {"event": "check", "time": 1, "step": 20},
        {"event": "check", "time": 1, "step": 20, "last_clean_step": [], "passed": True},
        {"event": "verdict", "time": 1, "step": 20, "outcome": "device"},
        {"event": "step", "time": None, "step": 20},
        {"event": "start", "time": 1},
    ],
)
def test_a_malformed_entry_is_an_error(log, tmp_path, entry):
    log.write_text(INCIDENT.read_text() + json.dumps(entry) + "\n")
    with pytest.raises(byzccl.InvalidArgument, match="cannot be read: byzccl has not written"):
        newest_clean_checkpoint(tmp_path, log)


def test_a_folder_that_cannot_be_listed_is_an_os_error():
    with pytest.raises(NotADirectoryError):
        byzccl.newest_clean_checkpoint(INCIDENT, INCIDENT)
