# SPDX-License-Identifier: MIT
"""Identifies the host and the GPU on which a rank runs, and chooses that GPU."""

from __future__ import annotations

import os
import socket
import warnings
from typing import NamedTuple

import torch

from byzccl import _C

_SHORT = len("GPU-") + 8


class Machine(NamedTuple):
    """A rank's self-reported host and GPU. str() shortens the UUID: "node-17 GPU-ab12cd34"."""

    host: str
    gpu: str = ""
    """The GPU's UUID, as `nvidia-smi -L` lists it; empty on the CPU."""

    def __str__(self) -> str:
        return f"{self.host} {self.gpu[:_SHORT]}".rstrip()

    @property
    def text(self) -> str:
        """The form that parse() reads."""
        return f"{self.host} {self.gpu}"

    @classmethod
    def parse(cls, text: str) -> Machine:
        host, _, gpu = text.partition(" ")
        return cls(host or "unknown host", gpu)


def node_name() -> str:
    """Returns the scheduler's name for this node, or else the host name."""
    return _C.given_node_name() or socket.gethostname()


def is_unknown_node() -> bool:
    """Returns whether this is a pod of Kubernetes that was not told the name of its node."""
    return "KUBERNETES_SERVICE_HOST" in os.environ and not _C.given_node_name()


def supports_cuda() -> bool:
    """Returns whether this byzccl can reduce CUDA tensors among ranks.

    It can if it was built with CUDA and NCCL, and their libraries load. The answer does not depend
    on whether the machine has a GPU, and the call creates no CUDA context.
    """
    return bool(_C.build_info()["nccl"])


def choose_device() -> torch.device:
    """Returns the device on which this rank should train, and makes it the current one.

    That is the GPU of its local rank, if this host has a GPU for each rank and byzccl supports
    CUDA. With BYZCCL_SHARE_GPUS=1, several ranks may have the same GPU, which is slow, but runs the
    real CUDA code. Otherwise it is the CPU, with a warning if there are GPUs. Each host decides for
    itself. Call it before init_process_group().
    """
    launch, gpus = _C.read_launch(), torch.cuda.device_count()
    if gpus == 0:
        return torch.device("cpu")
    # srun then shows a task only its own GPUs, which only torchrun divides further.
    has_own = "SLURM_GPUS_PER_TASK" in os.environ and "LOCAL_WORLD_SIZE" not in os.environ
    local_size = 1 if has_own else launch.local_size or 1
    if not supports_cuda():
        reason = "this byzccl has no CUDA support (see `byzccl doctor`)"
    elif local_size > gpus and not _C.may_share_gpus():
        reason = f"they see only {gpus} GPU(s), and BYZCCL_SHARE_GPUS=1 is not set"
    else:
        if local_size > gpus:
            _C.pose_as_host(launch.rank, local_size == launch.size)
        torch.cuda.set_device((launch.local_rank or 0) % gpus)
        return with_index(torch.device("cuda"))
    if not launch.local_rank:
        warnings.warn(f"byzccl: this host's ranks use the CPU, because {reason}.", stacklevel=2)
    return torch.device("cpu")


def take_gpu(rank: int, ranks: int) -> torch.device:
    """Makes a GPU current on one of `ranks` local processes, which share the GPUs if they must."""
    gpus = torch.cuda.device_count()
    if ranks > gpus:
        _C.pose_as_host(rank, has_one_host=True)
    torch.cuda.set_device(rank % gpus)
    return torch.device("cuda", rank % gpus)


def this_machine(device: torch.device) -> Machine:
    """Returns the machine of the calling rank, whose tensors are on `device`."""
    host = node_name()
    if device.type != "cuda":
        return Machine(host)
    try:
        return Machine(host, f"GPU-{torch.cuda.get_device_properties(device).uuid}")
    except (RuntimeError, AssertionError):  # no such GPU: the rendezvous gives a better error
        return Machine(host)


def with_index(device: torch.device) -> torch.device:
    """Returns `device`, with the current device's index if it is a CUDA device without one."""
    if device.type == "cuda" and device.index is None:
        return torch.device("cuda", torch.cuda.current_device())
    return device
