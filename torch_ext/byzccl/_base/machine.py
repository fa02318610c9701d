# SPDX-License-Identifier: MIT
"""Identifies the host and the GPU on which a rank runs, and whether byzccl can use a GPU."""

from __future__ import annotations

import os
import socket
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
