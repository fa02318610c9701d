# SPDX-License-Identifier: MIT
"""Tests what .ci/tidy-new asks clang-tidy to check, in a small repository."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from pages import ROOT


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    """Its clang-tidy prints the line filter into a file, and fails while `finding` exists."""
    monkeypatch.chdir(tmp_path)
    files = {
        "a.cpp": '#include "a.hpp"\nint a;\n',
        "a.hpp": "int f();\n",
        "b.cu": "int b;\n",
        ".clang-tidy": "",
        "compile_commands.json": "[]",
        "tidy": '#!/bin/sh\n[ $1 = --version ] || { echo "$3" >>calls; [ ! -e finding ]; }\n',
    }
    for name, text in files.items():
        Path(name).write_text(text)
    Path("tidy").chmod(0o755)
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@b", "-c", "commit.gpgsign=false"]
    for command in (["init", "-q"], ["add", "."], ["commit", "-qm", "Start"]):
        subprocess.run([*git, *command], check=True)


def checked(since="HEAD"):
    """Returns the exit code, and the first line that was checked in each file."""
    Path("calls").write_text("")
    command = [sys.executable, ROOT / ".ci/tidy-new", "--build=.", f"--since={since}", "./tidy"]
    code = subprocess.call(command)
    calls = Path("calls").read_text().replace("--line-filter=", "").splitlines()
    return code, {Path(f["name"]).name: f["lines"][0][0] for c in calls for f in json.loads(c)}


def test_added_lines_are_checked_until_they_pass_and_again_after_a_change():
    Path("a.hpp").write_text("int f();\nint g();\n")
    Path("new.cu").write_text("int c;\n")
    Path("finding").touch()
    assert checked() == (1, {"a.hpp": 2, "new.cu": 1})
    Path("finding").unlink()
    assert checked() == (0, {"a.hpp": 2, "new.cu": 1})
    assert checked() == (0, {})
    Path("a.hpp").write_text("int f();\nint h();\n")
    assert checked() == (0, {"a.hpp": 2})


def test_a_clone_without_the_commit_fails(capfd):
    assert checked(since="0123abc") == (1, {})
    assert "git fetch --unshallow" in capfd.readouterr().err
