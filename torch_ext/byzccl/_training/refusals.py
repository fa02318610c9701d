# SPDX-License-Identifier: MIT
"""The error for a job that robustify cannot guard, which says what does work for it."""

from __future__ import annotations

from byzccl.errors import InvalidArgument


def unsupported(reason: str, *, has_backend: bool = False) -> InvalidArgument:
    """`has_backend` if the job can be given the process group that sums its dense gradients."""
    backend = ', and a process group with the backend "byzccl" can guard its sums of gradients'
    return InvalidArgument(
        f"{reason}. Without robustify, byzccl.verify() or `byzccl run` still checks such a job for "
        f"faulty devices and links{backend * has_backend}"
    )
