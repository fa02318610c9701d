# SPDX-License-Identifier: MIT
"""Frameworks are imported once, here, before any test forks its ranks."""

import contextlib
import os

import pytest
import torch

import ranks

torch.set_num_threads(1)  # the parent's threads would be missing in its forks
with contextlib.suppress(OSError):  # tests/python/conftest.py says why
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


@pytest.fixture(autouse=True)
def no_inherited_warnings():
    yield
    ranks.forget_warnings()
