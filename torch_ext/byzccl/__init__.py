# SPDX-License-Identifier: MIT
"""Byzantine-resilient collective communication: the gradient all-reduce that survives bad ranks.

    byzccl.aggregate(stack, byzccl.Krum(f=2))            # n vectors in one process
    byzccl.all_reduce(tensor, "nnm+krum(f=2)")           # among ranks, in place
    byzccl.robustify(model, byzccl.GuardedMean(f=1))     # under DistributedDataParallel or FSDP2
    byzccl.verify(every=100)                             # finds a faulty device in any job

`byzccl.rules()` lists the rules, and `python -m byzccl doctor` checks the installation.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from byzccl._run import early as _early  # noqa: F401  # isort: skip

import torch  # torch's shared libraries must be loaded before the extension

try:
    from byzccl import _C  # noqa: F401
except ImportError as error:
    raise ImportError(
        f"byzccl's extension does not load beside torch {torch.__version__}; it does beside the "
        "minor version that it was built with. Rebuild it: pip install --force-reinstall "
        f"--no-deps --no-cache-dir . ({error})"
    ) from error

from byzccl import (
    _compatibility,
    attack,
    backend,
    column_rules,
    ddp,
    distance_rules,
    functional,
    pre_aggregations,
)
from byzccl._C import version as __version__
from byzccl._elastic.rendezvous import Rendezvous
from byzccl._elastic.replica_checks import check_replicas
from byzccl._health.verdict import Verdict
from byzccl._probe.replay import Replay
from byzccl._verify.declared_operators import declare_pure
from byzccl._verify.launches import declare_pure_kernels
from byzccl._verify.verified import Verified
from byzccl._verify.verifier import Verifier, verify
from byzccl._views.checkpoints import (
    Checkpoint,
    deletable_checkpoints,
    list_checkpoints,
    newest_clean_checkpoint,
)
from byzccl._watch.rank_watch import Watch
from byzccl._watch.suspicion import RankRecord
from byzccl._watch.watching import watch
from byzccl.backend import Options
from byzccl.catalog import ParameterInfo, RuleInfo, StepInfo, rules, steps
from byzccl.collectives import all_reduce, forget
from byzccl.column_rules import *  # noqa: F403
from byzccl.communicator import Communicator
from byzccl.distance_rules import *  # noqa: F403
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
from byzccl.history import HistoryFilter
from byzccl.local import aggregate, explain, pre_aggregate
from byzccl.machine import supports_cuda
from byzccl.models import robustify
from byzccl.node import Collected, Node
from byzccl.pending import Exchange, Pending
from byzccl.pre_aggregations import *  # noqa: F403
from byzccl.registered import register_rule
from byzccl.report import Report
from byzccl.rule import Rule, RuleLike, Step, Steps, StepsLike

if TYPE_CHECKING:
    from byzccl import fsdp

__all__ = [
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
sys.meta_path.append(_compatibility.MovedModules())


def __getattr__(name: str) -> Any:
    """Imports byzccl.fsdp, which is slow to load, and moved modules when they are first used."""
    if name == "fsdp" or name in _compatibility.MOVED_MODULES:
        return import_module(f"byzccl.{name}")
    raise AttributeError(f"module 'byzccl' has no attribute '{name}'")
