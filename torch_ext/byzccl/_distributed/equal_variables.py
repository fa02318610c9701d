# SPDX-License-Identifier: MIT
"""Warns of an environment variable that must be equal on all ranks, and is not."""

from __future__ import annotations

import json
from contextlib import suppress

from torch.distributed import Store

from byzccl._distributed.store_meeting import timed
from byzccl._inputs.variables import variable
from byzccl._messages import say
from byzccl.errors import Error

_EQUAL_ON_ALL_RANKS = (
    "BYZCCL_ALGORITHM",
    "BYZCCL_FUSED",
    "BYZCCL_MAX_CHANNELS",
    "BYZCCL_ON_FAULT",
    "BYZCCL_SUBGROUP_VOTERS",
    "BYZCCL_TRUST_CUDA_LAUNCHES",
    "BYZCCL_VERIFY_EVERY",
)


def _shown(value: str) -> str:
    return repr(value) if value else "not set"


def compare_variables(store: Store, job_rank: int, size: int) -> None:
    """Compares this rank's variables with those of the first rank that has called it on `store`.

    It waits for no other rank, and takes two requests if the variables are equal. Of the ranks that
    differ in a variable, only the first warns. The last of the `size` ranks removes the keys.
    """
    keys = timed(store)
    own = {name: variable(name) for name in _EQUAL_ON_ALL_RANKS}
    with suppress(Error):  # The next check reports a store that has failed.
        first_rank, first = json.loads(keys.put_first("variables", json.dumps([job_rank, own])))
        for name, value in own.items():
            if value == first[name]:
                continue
            if keys.put_first(f"variables/{name}", str(job_rank)) == str(job_rank):
                here = f"{_shown(value)} on rank {job_rank}"
                there = f"{_shown(first[name])} on rank {first_rank}"
                say("variable-differs", name=name, here=here, there=there)
        if keys.increment("variables/count") == size:
            keys.remove(["variables", "variables/count", *(f"variables/{name}" for name in own)])
