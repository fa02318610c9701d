# SPDX-License-Identifier: MIT
"""Keeps the programs and pickles of earlier releases working. New code uses none of this."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

import torch

from byzccl.errors import InvalidArgument


class WrongType(InvalidArgument, TypeError, AttributeError):
    """An argument has the wrong type. Release 0.1.0 raised TypeError or AttributeError."""


class UnknownGroup(InvalidArgument, RuntimeError):
    """No process group has that name. Release 0.1.0 raised RuntimeError."""


def report_fields(pickled: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields of a pickled Report, with those that release 0.1.0 did not have."""
    return {
        "fused": False,
        "participating": tuple(range(pickled["n"])),
        "healed": (),
        "waits": torch.empty(0, dtype=torch.float64, device="cpu"),
    } | pickled


class DefaultText:
    """Pickled options of 0.8.0 mark an omitted value with such a class. It loads as None."""

    def __new__(cls, value: object) -> Any:
        return None


DefaultFalse = DefaultText

MOVED_MODULES = {
    "_inputs.defaults": "_compatibility",
    "_probe.verdict": "_health.verdict",
    "_watch.replay": "_probe.replay",
    "arguments": "_inputs.arguments",
    "before": "pre_aggregations",
    "buffer_values": "ddp._buffers",
    "buffers": "ddp._buffers",
    "copies": "ddp._copies",
    "doctor": "_doctor.doctor",
    "doctor_cuda": "_doctor.cuda",
    "doctor_job": "_doctor.selftest",
    "doctor_network": "_doctor.doctor",
    "doctor_selftest": "_doctor.selftest",
    "drift": "_elastic.drift",
    "equal_gradients": "_watch.outliers",
    "exchanges": "_distributed.reduction_sequence",
    "finding": "_doctor.finding",
    "fsdp_groups": "_torch.fsdp_groups",
    "fsdp_watch": "fsdp._watch",
    "hsdp": "fsdp._hsdp",
    "injection": "_distributed.injection",
    "jobs": "_distributed.jobs",
    "joining": "_elastic.rendezvous",
    "launch_order": "_distributed.launch_order",
    "managed": "ddp._managed",
    "other_hooks": "ddp._managed",
    "rank_watch": "_watch.rank_watch",
    "reasons": "_watch.outliers",
    "rendezvous": "_elastic.rendezvous",
    "replica_checks": "_elastic.replica_checks",
    "replica_parts": "_elastic.replica_parts",
    "robust_state": "_training.robust_state",
    "rule_traits": "_watch.rule_traits",
    "run_log": "_views.entries",
    "run_page": "_views.page",
    "run_top": "_views.top",
    "run_view": "_views.run_view",
    "selections": "fsdp._selections",
    "store_host": "_torch.c10d",
    "survival": "ddp._survival",
    "suspicion": "_watch.suspicion",
    "testimony": "_watch.outliers",
    "timeouts": "_inputs.timeouts",
    "vectors": "_inputs.vectors",
    "voters": "_training.voters",
    "votes": "_inputs.votes",
    "watching": "_watch.watching",
    "wrappers": "ddp._wrappers",
}
"""Maps the old name of each moved module to its current one. Pickles refer to old names, too."""


class MovedModules(MetaPathFinder, Loader):
    """Imports a moved module when a program asks for it by its old name."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        return ModuleSpec(fullname, self) if package == "byzccl" and name in MOVED_MODULES else None

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns what it finds in sys.modules afterwards, so both names refer to
        # one module object.
        name = module.__name__.partition(".")[2]
        sys.modules[module.__name__] = import_module(f"byzccl.{MOVED_MODULES[name]}")
