# SPDX-License-Identifier: MIT
"""Torch's own samples of its operators cause no alarm, in the forward and the backward pass."""

import pytest
import torch

import byzccl
from byzccl import _C
from op_samples import cases_of, verify_samples
from ranks import run

DTYPES = (torch.bfloat16, torch.float32, torch.float16, torch.float64, torch.int64, torch.complex64)


def sweep(dtypes, samples, threads, max_bytes):
    cases, core = cases_of(dtypes, "cpu"), _C.Verifier(1, max_bytes, "")
    torch.set_num_threads(threads)
    for info, dtype in cases:
        verify_samples(core, info, dtype, samples, "cpu")
    return byzccl.Verified(**core.operators())


@pytest.mark.parametrize(
    ("dtypes", "samples", "threads", "max_bytes", "least"),
    [
        (DTYPES[:1], 2, 1, 1 << 20, 10_000),
        # These three verify more than a million operators together.
        pytest.param(DTYPES[2:4], 5, 1, 4096, 100_000, marks=pytest.mark.nightly),
        pytest.param(DTYPES[:2], 6, 3, 4096, 135_000, marks=pytest.mark.nightly),
        pytest.param(DTYPES, 60, 1, 1 << 26, 770_000, marks=pytest.mark.nightly),
    ],
)
def test_no_sample_causes_an_alarm(dtypes, samples, threads, max_bytes, least):
    # Importing the samples changes global settings of torch, so it has a process of its own.
    (verified,) = run(
        1, lambda _: sweep(dtypes, samples, threads, max_bytes), init=False, limit=3600
    )
    print(verified, len(verified.verified), verified.skipped)
    assert verified.evidence == {}
    assert sum(verified.verified.values()) >= least and len(verified.verified) > 200
