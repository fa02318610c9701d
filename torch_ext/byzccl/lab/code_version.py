# SPDX-License-Identifier: MIT
"""A hash of the code that produced a result, so that results of other code are not reused."""

from __future__ import annotations

import ast
import hashlib
import inspect
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

import torch

from byzccl._inputs.user_input import read_text, user_path
from byzccl.lab import data, named

PACKAGE = Path(__file__).parent.parent
# These files schedule runs, or store or display results. They do not affect any result.
WITHOUT_EFFECT = (
    "_doctor/*", "__main__.py", "lab/report/*", "lab/recipes/*", "lab/resilience/*",
    "lab/commands.py", "lab/fields.py",
    "lab/code_version.py", "lab/environment.py", "lab/plan.py", "lab/store.py", "lab/sweep.py",
    "lab/choice.py", "lab/results.py", "lab/console.py", "lab/demo/*", "lab/style.py",
    "_page.py", "lab/spelling.py",
)  # fmt: skip


def version_of(settings: Mapping[str, Any]) -> str:
    """The version of all code that an experiment with these settings runs.

    The version covers byzccl's Python files except WITHOUT_EFFECT, its binaries, torch's version,
    and the user's files that the settings name (module:function, file:PATH). Comments, docstrings
    and formatting are ignored. Raises ValueError if a module does not exist.
    """
    digest = hashlib.sha256(library().encode())
    for name, value in sorted(settings.items()):
        if not isinstance(value, str):
            continue
        kind, _, place = value.partition(":")
        if name == "graph":
            if kind == "file" and user_path(place).is_file():
                digest.update(read_text(user_path(place)).encode())
        # mnist:data names a folder, although it looks like module:function.
        elif named.is_function(value) and not (name == "data" and kind in data.IN_FOLDERS):
            digest.update(meaning(Path(inspect.getfile(named.module(value)))))
    return digest.hexdigest()[:16]


@cache
def library() -> str:
    """A hash of the installed byzccl and of torch's version."""
    digest = hashlib.sha256(torch.__version__.encode())
    for path in sorted(PACKAGE.rglob("*.py")):
        name = path.relative_to(PACKAGE)
        if not any(name.match(pattern) for pattern in WITHOUT_EFFECT):
            digest.update(str(name).encode() + b"\0" + meaning(path))
    for path in sorted(PACKAGE.glob("*.so*")):
        digest.update(path.name.encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()


def meaning(path: Path) -> bytes:
    """The syntax tree of a source file, without docstrings."""
    tree = ast.parse(path.read_bytes())
    for node in ast.walk(tree):
        if isinstance(node, (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
            node.body = [
                part
                for part in node.body
                if not (isinstance(part, ast.Expr) and isinstance(part.value, ast.Constant))
            ]
    return ast.dump(tree).encode()
