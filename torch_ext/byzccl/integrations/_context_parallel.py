# SPDX-License-Identifier: MIT
"""Warns if Accelerate splits a sequence among ranks that vote separately."""

from __future__ import annotations

from typing import Any

from byzccl._messages import warn_in_python


def warn_of_split_sequences(accelerator: Any) -> None:
    """With replicas, the ranks that share a sequence belong to one voter."""
    config = getattr(accelerator, "parallelism_config", None)
    if config is not None and config.cp_enabled and not config.dp_replicate_enabled:
        warn_in_python(
            "under context parallelism without replicas, each part of a sequence votes separately, "
            "so the rule can alter a healthy rank whose part has most of the labels. Set "
            "dp_replicate_size to at least 3",
            UserWarning,
            stacklevel=3,
        )
