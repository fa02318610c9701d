# SPDX-License-Identifier: MIT
"""Reads environment variables."""

from __future__ import annotations

import os

ON_FAULT = ("warn", "raise", "raise_if_damaged")
"""The values of BYZCCL_ON_FAULT, and of the option that it sets."""


def variable(name: str) -> str:
    """Returns the value without surrounding white space, or "" if the variable is not set.

    A file of variables with Windows line ends leaves a CR at the end of each value.
    """
    return os.environ.get(name, "").strip()
