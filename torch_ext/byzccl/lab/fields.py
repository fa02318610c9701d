# SPDX-License-Identifier: MIT
"""The fields of an Experiment as flags and as TOML; in a sweep each may have several values."""

from __future__ import annotations

import argparse
import math
import re
import reprlib
from collections.abc import Mapping
from dataclasses import fields
from functools import cache
from pathlib import Path
from types import NoneType
from typing import Any, get_args, get_type_hints

from byzccl._base.input_limits import (
    MAX_CHARACTERS,
    MAX_RUNS,
    MAX_TOML_BYTES,
    MAX_TOML_DOTS,
    check_at_most,
)
from byzccl._base.user_input import read_text
from byzccl.lab import spelling
from byzccl.lab.experiment import CHOICES, Experiment, grid

HELP = {
    "system": " | ".join(CHOICES["system"]),
    "engine": " | ".join(CHOICES["engine"]),
    "workers": "how many workers",
    "byzantine": "how many of them, the last ones, are Byzantine",
    "servers": "how many servers (parameter_server, byzsgd)",
    "byzantine_servers": "how many of them, the last ones, are Byzantine",
    "graph": "gossip: complete, ring, torus, random(degree=4,seed=0), two_cliques, dumbbell, "
    "file:PATH",
    "rule": "text such as krum or nnm+krum(f=2); a rule written without parameters gets the "
    "declared f; gossip also has metropolis, self_clip and self_clip(tau=1); or module:function",
    "f": "f as declared to the rule (default: the number of Byzantine workers)",
    "f_servers": "f as declared for servers (default: the number of Byzantine servers)",
    "attack": "what Byzantine workers do: none, label_flip, silent, crash(step=10), "
    "slow(seconds=1), module:function, or text such as alie(z=1.5); "
    "python -m byzccl demo --help lists them",
    "server_attack": "what Byzantine servers do (default: as --attack)",
    "steps": "training steps",
    "seed": "seeds the model, the partition and everything random",
    "data": "auto, fashion-mnist, digits, synthetic, mnist:FOLDER, cifar10:FOLDER or "
    "module:function",
    "model": "mlp, cnn, logistic, resnet18 or module:function",
    "partition": "iid, dirichlet(alpha=0.1), gamma(similarity=0.5), per_label or extreme",
    "batch": "pictures for each worker and step",
    "lr": "learning rate",
    "schedule": "the learning rate's schedule: " + " | ".join(CHOICES["schedule"]),
    "momentum": "momentum of each worker before the rule, below 1",
    "local_steps": "steps of SGD before a worker answers (FedAvg)",
    "quorum": "workers' answers to wait for (default: all)",
    "server_quorum": "servers' models to wait for (default: all)",
    "gather_every": "byzsgd: steps between contractions; 0: never",
    "filters": "byzsgd: workers read one server in each step and check its model",
    "learn": "gossip: LEARN, with gradients and rounds of agreement",
    "integrity": "all-reduces, over processes: " + " | ".join(CHOICES["integrity"]) + "; finds "
    "messages that are altered, and nodes that combine wrongly",
    "evaluations": "how often the accuracy is measured",
    "exact": "simulated: node by node, with the same bits as processes",
    "delays": "simulated: mean seconds of a message and of a gradient",
    "timeout": "seconds to wait for other nodes",
    "optimizer": " | ".join(CHOICES["optimizer"]) + ", as in torch.optim",
    "optimizer_momentum": "SGD's momentum (default: 0) or AdamW's beta1 (default: 0.9), below 1",
    "weight_decay": "the optimizer's weight decay",
    "history": "leave out the workers whose history of gradients is an outlier, before the rule",
    "split_among": " | ".join(CHOICES["split_among"]) + ": the workers that get a share of the "
    "data; under honest, attackers draw from the whole training set",
}

Given = Mapping[str, Any]
"""Unparsed fields: text or TOML values. In a sweep, a field may be a list of them."""


@cache
def kinds() -> dict[str, tuple[type, bool]]:
    """The type of each field, and whether it may be None."""
    hints, found = get_type_hints(Experiment), {}
    for field in fields(Experiment):
        options = get_args(hints[field.name]) or (hints[field.name],)
        kind = next(option for option in options if option is not NoneType)
        found[field.name] = (kind, NoneType in options)
    return found


def value_of(name: str, value: Any) -> Any:
    """Converts text or a TOML value to the type of its field. Raises ValueError."""
    kind, optional = kinds()[name]
    if isinstance(value, str):
        check_at_most(f"the length of {name}", len(value), MAX_CHARACTERS)
    if kind is str and isinstance(value, str):
        # "none" stays text: server_attack = "none" differs from an unset server_attack.
        return spelling.of_field(name, value)
    word = value.strip().lower() if isinstance(value, str) else value
    if optional and (word in (None, "none") or (word == "all" and name.endswith("quorum"))):
        return None
    try:
        if kind is bool:
            return word if isinstance(word, bool) else {"true": True, "false": False}[word]
        if kind is not str and isinstance(word, (str, int, float)) and not isinstance(word, bool):
            number = float(word)
            if kind is int and number.is_integer():
                return int(word) if str(word).isdigit() else int(number)  # also 1e3
            if kind is float and math.isfinite(number):
                return number
    except (ValueError, KeyError, TypeError, OverflowError):
        pass
    wanted = {bool: "true or false", int: "an integer", float: "a finite number", str: "text"}[kind]
    raise ValueError(f"{name} must be {wanted}, got {reprlib.repr(value)}")


def add_flags(parser: argparse.ArgumentParser, many: bool) -> None:
    """Adds a flag per field; flags not given stay unset. With `many`, each takes a list."""
    group = parser.add_argument_group(
        "the experiment", "each may have several values: --rule krum mda" if many else None
    )
    for field in fields(Experiment):
        kind, _ = kinds()[field.name]
        text = HELP[field.name] + ("" if field.default is None else f" (default: {field.default})")
        metavar = {bool: "true|false", int: "N", float: "X"}.get(kind, field.name.upper())
        one: dict[str, Any] = {"nargs": "?", "const": "true"} if kind is bool else {}
        group.add_argument(
            "--" + field.name.replace("_", "-"), default=argparse.SUPPRESS, metavar=metavar,
            help=text.replace("%", "%%"), **({"nargs": "+", "action": "extend"} if many else one),
        )  # fmt: skip


def given(args: argparse.Namespace) -> dict[str, Any]:
    """The fields that were given on the command line."""
    return {field.name: vars(args)[field.name] for field in fields(Experiment)
            if field.name in vars(args)}  # fmt: skip


def read_toml(path: Path) -> dict[str, Any]:
    """Reads a TOML file.

    Raises ValueError for invalid TOML, OSError, or ModuleNotFoundError on Python < 3.11 without
    tomli.
    """
    try:
        import tomllib
    except ModuleNotFoundError:
        try:
            import tomli as tomllib  # type: ignore[import-not-found, no-redef, unused-ignore]
        except ModuleNotFoundError:
            raise ModuleNotFoundError(
                "reading TOML needs Python 3.11 or the package tomli: pip install tomli"
            ) from None
    text = read_text(path, MAX_TOML_BYTES)
    # tomllib's memory grows with the square of the dots in a key, which has one line.
    if math.hypot(*(line.count(".") for line in text.split("\n"))) > MAX_TOML_DOTS:
        raise ValueError(f"{path}: its lines have too many dots; break up the longest")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError(f"{path}: its lists or tables are nested too deeply") from None
    except ValueError as error:
        raise ValueError(f"{path}: {error}{_quoted_line(text, str(error))}") from None


def _quoted_line(text: str, message: str) -> str:
    """The line that tomllib's message names, with escapes that show a no-break space."""
    found = re.search(r"at line (\d+)", message)
    if found is None:
        return ""
    line = text.split("\n")[int(found[1]) - 1]
    return f": {line[:80]!a}"


def tables(config: Given, flags: Given) -> list[dict[str, Any]]:
    """The requested fields, each with a value or a list. Flags override the file.

    A file may have several [[runs]] tables, each of which extends the top-level fields. Raises
    ValueError for an unknown field, and for more runs than a sweep may have.
    """
    config = dict(config)
    parts = config.pop("runs", [{}])
    if not isinstance(parts, list) or not all(isinstance(part, dict) for part in parts):
        raise ValueError("runs must be tables: [[runs]]")
    shared = _by_field(config)
    found: list[dict[str, Any]] = []
    runs = 0
    for part in parts:
        table = {**shared, **_by_field(part), **flags}
        counts = {name: len(value) for name, value in table.items() if isinstance(value, list)}
        runs += math.prod(counts.values())
        if runs > MAX_RUNS:
            several = ", ".join(name for name, count in counts.items() if count > 1)
            asking = f"{len(found) + 1} [[runs]] tables" if found else f"the values of {several}"
            raise ValueError(f"{asking} ask for {runs} runs, at most {MAX_RUNS} fit")
        found.append(table)
    return found


def _by_field(table: Given) -> dict[str, Any]:
    """The table with each key spelled as its field, so that a later value replaces an earlier."""
    known, found = kinds(), {}
    for key, value in table.items():
        name = key if key in known else spelling.one_of(key, known)
        if name in found:
            raise ValueError(f"{name} is given twice in one table, in two spellings")
        found[name] = value
    if unknown := sorted(set(found) - set(known)):
        raise ValueError(f"unknown: {', '.join(unknown)}; known: {', '.join(sorted(known))}")
    return found


def single(table: Given) -> Experiment:
    """The one experiment that the table asks for. Raises ValueError for a list."""
    for name, value in table.items():
        if isinstance(value, list):
            raise ValueError(f"{name} has several values: only lab sweep and lab plan take them")
    return Experiment(**{name: value_of(name, value) for name, value in table.items()})


def combinations(table: Given) -> list[Experiment]:
    """Every combination of the values, the last field given varying fastest."""
    lists = {
        name: [value_of(name, one) for one in (value if isinstance(value, list) else [value])]
        for name, value in table.items()
    }
    for name, values in lists.items():
        if not values:
            raise ValueError(f"{name} has no value")
    return grid(Experiment(), **lists)
