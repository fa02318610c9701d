# SPDX-License-Identifier: MIT
"""One spelling for each name that users type, so that equal experiments have equal settings.

Nothing here raises: text that cannot be parsed is left as it is, and its parser reports the error.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path

from byzccl import attack as adversaries
from byzccl._rules import catalog
from byzccl._rules.catalog import RuleInfo, StepInfo
from byzccl.lab import data, graph, model, named, partition
from byzccl.lab.adversary import LABEL_FLIP
from byzccl.lab.experiment import CHOICES
from byzccl.lab.systems import fault
from byzccl.lab.systems.mixing import CLIP, PLAIN

Forms = Mapping[str, Sequence[str]]
"""The parameters of each name, in order."""

_TERM = re.compile(r"([^()]*)(?:\(([^()]*)\))?")
_NUMBER = re.compile(r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)


def of_field(field: str, text: str) -> str:
    """The canonical form of the text in that field of an Experiment."""
    text = text.strip()
    if field == "rule":
        return rule(text)
    if field in ("attack", "server_attack"):
        return attack(text)
    if field == "partition":
        return _term(text, partition.PARTITIONS)
    if field == "data":
        return _data(text)
    if field == "graph":
        kind, colon, path = text.partition(":")
        return f"{one_of(kind, ['file'])}:{path}" if colon else _term(text, graph.FORMS)
    return one_of(text, model.MODELS if field == "model" else CHOICES[field])


def one_of(text: str, known: Iterable[str]) -> str:
    """The known name that differs from `text` only in case, hyphens and underscores, else text."""
    wanted = _letters(text)
    return next((name for name in known if _letters(name) == wanted), text)


def rule(text: str) -> str:
    """Turns "NNM + Multi-Krum(F = 2)" into "nnm+multi_krum(f=2)". A rule may lack its f."""
    terms = re.split(r"\+(?![\d.])", text)  # not the sign of a number or an exponent
    return "+".join(_term(term, _rules()) for term in terms)


def attack(text: str) -> str:
    """Turns "ALIE(z = 1.50)" into "alie(z=1.5)". Faults and label_flip are attacks here."""
    return _term(text, _attacks())


def _letters(name: str) -> str:
    return name.strip().lower().replace("-", "").replace("_", "")


def _term(text: str, forms: Forms) -> str:
    text = text.strip()
    found = _TERM.fullmatch(text)
    if found is None or (name := one_of(found[1], forms)) not in forms:
        return text
    values: dict[str, str] = {}
    for argument in filter(str.strip, (found[2] or "").split(",")):
        key, equals, value = argument.partition("=")
        key = one_of(key, forms[name])
        if not equals or key not in forms[name] or key in values:
            return f"{name}({found[2]})"
        values[key] = _value(value.strip())
    arguments = ",".join(f"{key}={values[key]}" for key in forms[name] if key in values)
    return f"{name}({arguments})" if arguments else name


def _value(text: str) -> str:
    if not _NUMBER.fullmatch(text) or not math.isfinite(number := float(text)):
        return text.lower()
    # A float would round a large seed.
    return str(int(text)) if text.isdigit() else repr(number).removesuffix(".0")


def _data(text: str) -> str:
    kind, colon, folder = text.partition(":")
    if not colon:
        return one_of(text, (*data.NAMES, *data.IN_FOLDERS))
    if named.is_function(text) and not Path(folder).is_dir():
        return text  # the user's own module may be called fashion_mnist
    return f"{one_of(kind, data.IN_FOLDERS)}:{folder}"


@cache
def _rules() -> Forms:
    infos: list[RuleInfo | StepInfo] = [*catalog.rules(), *catalog.steps()]
    forms = {info.name: [p.name for p in info.parameters] for info in infos}
    return {**forms, PLAIN: (), CLIP: ("tau",)}


@cache
def _attacks() -> Forms:
    forms = {info.name: [p.name for p in info.parameters] for info in adversaries.attacks()}
    return {**forms, **fault.FAULTS, LABEL_FLIP: ()}
