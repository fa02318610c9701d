# SPDX-License-Identifier: MIT
"""Detects the capture of a training step in a CUDA graph, and words the refusals."""

import torch

from byzccl import _C
from byzccl.errors import InvalidArgument


def is_capturing(device: torch.device) -> bool:
    """Returns whether a CUDA graph is capturing the device's current stream."""
    if device.type != "cuda":
        return False
    with torch.cuda.device(device):
        return torch.cuda.is_current_stream_capturing()


def refusal(reason: str) -> InvalidArgument:
    return InvalidArgument(f"a CUDA graph cannot capture a backward pass {reason}")


def needs_host(option: str) -> InvalidArgument:
    return InvalidArgument(_C.describe_host_work(option))


def unchangeable(option: str) -> InvalidArgument:
    return InvalidArgument(
        f"{option} cannot change once a CUDA graph has captured a step, because replays would not "
        "follow"
    )


def check_watch(policy: str, on_exceed: str, measure_every: int) -> None:
    """Raises InvalidArgument for settings of byzccl.watch() that must act between two steps."""
    if policy != "warn":
        raise needs_host(f'policy="{policy}" in byzccl.watch')
    if on_exceed != "warn":
        raise needs_host(f'on_exceed="{on_exceed}" instead of "warn" in byzccl.watch')
    if measure_every:
        raise needs_host("measure_every in byzccl.watch")
