# SPDX-License-Identifier: MIT
"""Byzantine-resilient collective communication: the gradient all-reduce that survives bad ranks.

    byzccl.aggregate(stack, byzccl.Krum(f=2))            # n vectors in one process
    byzccl.all_reduce(tensor, "nnm+krum(f=2)")           # among ranks, in place
    byzccl.robustify(model)                              # under DistributedDataParallel or FSDP2
    byzccl.verify(every=100)                             # finds a faulty device in any job

`byzccl.rules()` lists the rules, and `python -m byzccl doctor` checks the installation.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from byzccl._cli.run import early as _early  # noqa: F401  # isort: skip

import torch  # torch's shared libraries must be loaded before the extension

try:
    from byzccl import _C  # noqa: F401
except ImportError as error:
    raise ImportError(
        f"byzccl's extension does not load beside torch {torch.__version__}; it does beside the "
        "minor version that it was built with. Rebuild it: pip install --force-reinstall "
        f"--no-deps --no-cache-dir . ({error})"
    ) from error

from byzccl import _pickles, attack, backend, ddp, functional
from byzccl._base.machine import choose_device, supports_cuda
from byzccl._base.verdict import Verdict
from byzccl._C import version as __version__
from byzccl._collectives.all_reduce import all_reduce, forget
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.node import Collected, Node
from byzccl._collectives.pending import Exchange, Pending
from byzccl._elastic.rendezvous import Rendezvous
from byzccl._monitor.checkpoints import (
    Checkpoint,
    deletable_checkpoints,
    list_checkpoints,
    newest_clean_checkpoint,
)
from byzccl._monitor.operators.declared_operators import declare_pure
from byzccl._monitor.operators.launches import declare_pure_kernels
from byzccl._monitor.operators.verified import Verified
from byzccl._monitor.replicas.replica_checks import check_replicas
from byzccl._monitor.verifier.verifier import Verifier, verify
from byzccl._monitor.watch.rank_watch import Watch
from byzccl._monitor.watch.suspicion import RankRecord
from byzccl._monitor.watch.watching import watch
from byzccl._robustify import robustify
from byzccl._rules import column_rules, distance_rules, pre_aggregations
from byzccl._rules.catalog import ParameterInfo, RuleInfo, StepInfo, rules, steps
from byzccl._rules.column_rules import *  # noqa: F403
from byzccl._rules.distance_rules import *  # noqa: F403
from byzccl._rules.history import HistoryFilter
from byzccl._rules.local import aggregate, explain, pre_aggregate
from byzccl._rules.pre_aggregations import *  # noqa: F403
from byzccl._rules.registered import register_rule
from byzccl._rules.report import CheckedResult, Report
from byzccl._rules.rule import Rule, RuleLike, Step, Steps, StepsLike
from byzccl.backend import Options
from byzccl.errors import (
    CollectiveError,
    CudaError,
    DamagedModelError,
    Drift,
    DriftError,
    Error,
    FaultyDeviceError,
    InvalidArgument,
    MismatchError,
    NcclError,
    QuorumError,
    QuorumLostError,
    SuspectError,
    TransportError,
    WaitTimeoutError,
    WrongResultError,
)

if TYPE_CHECKING:
    from byzccl import fsdp
    from byzccl._monitor.probe.replay import Replay

__all__ = [
    "CheckedResult",
    "Checkpoint",
    "Collected",
    "CollectiveError",
    "Communicator",
    "CudaError",
    "DamagedModelError",
    "Drift",
    "DriftError",
    "Error",
    "Exchange",
    "FaultyDeviceError",
    "HistoryFilter",
    "InvalidArgument",
    "MismatchError",
    "NcclError",
    "Node",
    "Options",
    "ParameterInfo",
    "Pending",
    "QuorumError",
    "QuorumLostError",
    "RankRecord",
    "Rendezvous",
    "Replay",
    "Report",
    "Rule",
    "RuleInfo",
    "RuleLike",
    "Step",
    "StepInfo",
    "Steps",
    "StepsLike",
    "SuspectError",
    "TransportError",
    "Verdict",
    "Verified",
    "Verifier",
    "WaitTimeoutError",
    "Watch",
    "WrongResultError",
    "__version__",
    "aggregate",
    "all_reduce",
    "attack",
    "backend",
    "check_replicas",
    "choose_device",
    "ddp",
    "declare_pure",
    "declare_pure_kernels",
    "deletable_checkpoints",
    "explain",
    "forget",
    "fsdp",
    "functional",
    "list_checkpoints",
    "newest_clean_checkpoint",
    "pre_aggregate",
    "register_rule",
    "robustify",
    "rules",
    "steps",
    "supports_cuda",
    "verify",
    "watch",
]
__all__ += column_rules.__all__
__all__ += distance_rules.__all__
__all__ += pre_aggregations.__all__

backend.register()
sys.meta_path.append(_pickles.MovedModules())

# A pickle names the module of each class. With this one, it opens wherever the class is defined.
for _exported in map(globals().get, __all__):
    if isinstance(_exported, type) and _exported.__module__.startswith("byzccl._"):
        _exported.__module__ = __name__


def __getattr__(name: str) -> Any:
    """Imports what most jobs do not need when it is first used."""
    if name == "Replay":
        return import_module("byzccl._monitor.probe.replay").Replay
    if name in ("fsdp", "report"):
        return import_module(f"byzccl.{name}")
    raise AttributeError(f"module 'byzccl' has no attribute '{name}'")
