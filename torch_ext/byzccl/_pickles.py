# SPDX-License-Identifier: MIT
"""The names by which stored pickles refer to classes that have moved or gone."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class DefaultText:
    """Pickled options of 0.8.0 mark an omitted value with such a class. It loads as None."""

    def __new__(cls, value: object) -> Any:
        return None


DefaultFalse = DefaultText

MOVED_MODULES = {
    "_health.verdict": "_base.verdict",
    "_inputs.defaults": "_pickles",
    "_monitor.verifier.verified": "_monitor.operators.verified",
    "_probe.verdict": "_base.verdict",
    "_verify.verified": "_monitor.operators.verified",
    "_watch.replay": "_base.verdict",
    "_watch.suspicion": "_monitor.watch.suspicion",
    "before": "_rules.pre_aggregations",
    "buffers": "ddp._buffers",
    "catalog": "_rules.catalog",
    "column_rules": "_rules.column_rules",
    "copies": "ddp._copies",
    "distance_rules": "_rules.distance_rules",
    "machine": "_base.machine",
    "node": "_collectives.node",
    "pre_aggregations": "_rules.pre_aggregations",
    "replica_checks": "_monitor.replicas.replica_checks",
    "report": "_rules.report",
    "rule": "_rules.rule",
    "suspicion": "_monitor.watch.suspicion",
}
"""Maps each module that a stored pickle names to the one that has its classes now."""
_FORMER_PACKAGES = {name.partition(".")[0] for name in MOVED_MODULES if "." in name}


class MovedModules(MetaPathFinder, Loader):
    """Imports a moved module when a pickle asks for it by its old name."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        if package != "byzccl" or not (name in MOVED_MODULES or name in _FORMER_PACKAGES):
            return None
        return ModuleSpec(fullname, self, is_package=name in _FORMER_PACKAGES)

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns what it finds in sys.modules afterwards, so both names refer to
        # one module object.
        if moved := MOVED_MODULES.get(module.__name__.partition(".")[2]):
            sys.modules[module.__name__] = import_module(f"byzccl.{moved}")
