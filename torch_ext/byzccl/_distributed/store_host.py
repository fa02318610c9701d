# SPDX-License-Identifier: MIT
"""Finds the rank that hosts the store of torch.distributed. The store ends with that process."""

from __future__ import annotations

import os

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d


def store_host_of(group: dist.ProcessGroup) -> int:
    """Returns the rank of `group` that hosts its store; -1 if none does or if it is unknown.

    init_process_group lets rank 0 host the store, unless torchrun's agent hosts it or the caller
    gave a store or a file.
    """
    scheme = str(c10d._default_pg_init_method).partition("://")[0]
    if scheme not in ("env", "tcp") or os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        return -1
    ranks = dist.get_process_group_ranks(group)
    return ranks.index(0) if 0 in ranks else -1
