# SPDX-License-Identifier: MIT
"""Parses names with numeric parameters, such as dirichlet(alpha=0.1), and module:function."""

from __future__ import annotations

import importlib
import math
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from types import ModuleType
from typing import Any

from byzccl._rules import registered

FORM = re.compile(r"\s*([a-z][a-z0-9_]*)\s*(?:\((.*)\))?\s*", re.DOTALL)
FUNCTION = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*")


def form(text: str, kind: str, known: Mapping[str, Sequence[str]]) -> tuple[str, dict[str, float]]:
    """The name and the numbers of `text`, such as ("dirichlet", {"alpha": 0.1}).

    `known` lists the parameters of each name. Each must be given exactly once, as a finite number.
    Raises ValueError otherwise; `kind` names the expected thing in the error message.
    """
    forms = ", ".join(
        f"{name}({', '.join(f'{p}=' for p in parameters)})" if parameters else name
        for name, parameters in known.items()
    )
    found = FORM.fullmatch(text)
    if found is None or found[1] not in known:
        raise ValueError(f'unknown {kind} "{text}"; known: {forms}')
    name, values = found[1], {}
    for part in filter(str.strip, (found[2] or "").split(",")):
        key, _, number = (piece.strip() for piece in part.partition("="))
        if key not in known[name] or key in values:
            raise ValueError(f'{kind} "{text}": what is "{part.strip()}"? Known: {forms}')
        try:
            values[key] = float(number)
        except ValueError:
            values[key] = math.nan
        if not math.isfinite(values[key]):
            raise ValueError(f'{kind} "{text}": {key} must be a finite number, got "{number}"')
    for key in known[name]:
        if key not in values:
            raise ValueError(f'{kind} "{text}": {key} is missing; known: {forms}')
    return name, values


def is_function(text: str) -> bool:
    """Whether `text` is written as module:function."""
    return FUNCTION.fullmatch(text) is not None


def with_registered_name(rule: str) -> str:
    """Replaces "module:function" in a rule's text by the name under which it is registered, if any.

    Raises ValueError if there is no such function.
    """
    if (found := FUNCTION.search(rule)) is None:
        return rule
    own = function(found[0])
    name = next((name for name, each in registered.functions.items() if each is own), found[0])
    return rule.replace(found[0], name)


def module(text: str) -> ModuleType:
    """Imports the module of "module:function". The current directory is searched too.

    Raises ValueError if there is none. Importing a module runs it: only name modules you trust.
    """
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    try:
        return importlib.import_module(text.partition(":")[0])
    except ImportError as error:
        raise ValueError(f'"{text}" cannot be imported: {error}') from error


def function(text: str) -> Callable[..., Any]:
    """Imports "module:function". Raises ValueError if there is none."""
    try:
        found = getattr(module(text), text.partition(":")[2])
    except AttributeError as error:
        raise ValueError(f'"{text}" cannot be imported: {error}') from error
    if not callable(found):
        raise ValueError(f'"{text}" is no function but {type(found).__name__}')
    return found  # type: ignore[no-any-return]
