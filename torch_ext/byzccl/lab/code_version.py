# SPDX-License-Identifier: MIT
"""A hash of the code that produced a result, so that results of other code are not reused."""

from __future__ import annotations

import ast
import hashlib
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch

from byzccl._base.user_input import read_text, user_path
from byzccl.lab import data, named
from byzccl.lab.experiment import registered_function

PACKAGE = Path(__file__).parent.parent
# These files schedule runs, or store or display results. They do not affect any result.
WITHOUT_EFFECT = (
    "_cli/*", "__main__.py", "lab/report/*", "lab/recipes/*", "lab/resilience/*",
    "lab/commands.py", "lab/fields.py",
    "lab/code_version.py", "lab/environment.py", "lab/plan.py", "lab/store.py", "lab/sweep.py",
    "lab/choice.py", "lab/results.py", "lab/console.py", "lab/demo/*", "lab/style.py",
    "lab/spelling.py",
)  # fmt: skip


def own_code(text: str) -> bytes:
    """The meaning of the module in "module:function", and of the user's modules that it imports.

    Those are the modules of its package, and all that are not installed. The imports are read from
    the source, so that the result does not depend on which functions have run.
    """
    first = Path(inspect.getfile(named.module(text)))
    found, names = {first: meaning(first)}, [text.partition(":")[0]]
    package = names[0].partition(".")[0]
    for name in names:  # The list grows meanwhile.
        top = name.partition(".")[0]
        if top in ("byzccl", "torch") or top in sys.stdlib_module_names:
            continue
        imported, spec = [name.rpartition(".")[0]], _spec(name)
        path = Path(spec.origin if spec and spec.origin else "")
        installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
        if path.suffix == ".py" and (top == package or not installed):
            with suppress(SyntaxError, OSError):  # Such a file cannot take part in a run.
                found[path] = meaning(path)
                imported += _imports(path, name)
        names += [one for one in dict.fromkeys(imported) if one and one not in names]
    return b"\0".join(found.values())


def _spec(name: str) -> ModuleSpec | None:
    """Finds a module without running its packages, which find_spec() would import."""
    parent, _, last = name.rpartition(".")
    if not parent:
        with suppress(ValueError):  # A script has no spec.
            return find_spec(name)
    elif (above := _spec(parent)) and above.submodule_search_locations:
        return PathFinder.find_spec(last, list(above.submodule_search_locations))
    return None


def _imports(path: Path, name: str) -> Iterator[str]:
    """The absolute names that the module `name` imports. Some of them are not modules."""
    place = [*name.split(".")[: None if path.stem == "__init__" else -1], path.stem]
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            source = [*place[: -node.level], *filter(None, [node.module])]
            yield from (".".join([*source, alias.name]) for alias in node.names)


def version_of(settings: Mapping[str, Any], code_of: Callable[[str], bytes] = own_code) -> str:
    """The version of all code that an experiment with these settings runs.

    The version covers byzccl's Python files except WITHOUT_EFFECT, its binaries, torch's version,
    and the user's files that the settings name (module:function, file:PATH). Comments, docstrings
    and formatting are ignored. Raises ValueError if a module does not exist. For many experiments,
    pass a cached own_code() as `code_of`.
    """
    files = set[bytes]()  # Several settings may name one module.
    for name, value in settings.items():
        if not isinstance(value, str):
            continue
        kind, _, place = value.partition(":")
        if name == "graph":
            if kind == "file" and user_path(place).is_file():
                files.add(read_text(user_path(place)).encode())
        elif name == "rule":
            files.add(_code_of_rule(value, code_of))
        # mnist:data names a folder, although it looks like module:function.
        elif named.is_function(value) and not (name == "data" and kind in data.IN_FOLDERS):
            files.add(code_of(value))
    return hashlib.sha256(b"".join([library().encode(), *sorted(files)])).hexdigest()[:16]


def _code_of_rule(rule: str, code_of: Callable[[str], bytes]) -> bytes:
    """The user's code behind "module:function" or a registered name, after any pre-aggregations."""
    if found := named.FUNCTION.search(rule):
        return code_of(found[0])
    if (function := registered_function(rule)) is None:
        return b""
    module = inspect.getmodule(function)
    if module is None or not getattr(module, "__file__", "").endswith(".py"):
        return repr(function).encode()  # A notebook has no file, so other processes reuse nothing.
    return code_of(f"{module.__name__}:rule")  # It reads the whole module.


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
