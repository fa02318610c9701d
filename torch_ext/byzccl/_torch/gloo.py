# SPDX-License-Identifier: MIT
"""How torch's own Gloo groups report a failed rank, and how a rank leaves them at once."""

from __future__ import annotations

import contextlib
import os
from datetime import timedelta

import torch
import torch.distributed as dist

_UNUSED_TAG = 2**31 - 1
_CONNECTION_ERRORS = ("gloo/transport/", "Application timeout caused pair closure")


def is_connection_error(error: RuntimeError) -> bool:
    """Whether a collective of torch.distributed failed because a peer has died, left or hangs.

    Gloo raises a plain RuntimeError, so only the message shows that it comes from the transport.
    """
    return isinstance(error, (dist.DistNetworkError, dist.DistStoreError)) or any(
        mark in str(error) for mark in _CONNECTION_ERRORS
    )


def disconnect(group: dist.ProcessGroup) -> None:
    """Closes the connections of a Gloo group, so that ranks that wait for this one fail at once.

    destroy_process_group leaves them open while a DDP module or a traceback refers to the group.
    Gloo has no call for this, but a receive that times out closes all connections of its interface.
    """
    is_lazy = os.environ.get("TORCH_GLOO_LAZY_INIT", "0").lower() not in ("0", "n", "no", "false")
    if dist.get_backend(group) != dist.Backend.GLOO or is_lazy:  # a receive would have to connect
        return
    interfaces = len(group._get_backend(torch.device("cpu")).options._devices)  # type: ignore[attr-defined]
    for tag in range(_UNUSED_TAG - interfaces, _UNUSED_TAG):
        for peer in set(range(group.size())) - {group.rank()}:
            with contextlib.suppress(RuntimeError):  # the timeout, or a closed connection
                group.recv([torch.empty(1, device="cpu")], peer, tag).wait(
                    timedelta(milliseconds=1)
                )
