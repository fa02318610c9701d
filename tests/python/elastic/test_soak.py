# SPDX-License-Identifier: MIT
"""Injects each fault of soak.py once. `make soak` runs for half an hour."""

import pytest
import soak
import torch.distributed as dist

from footprint import SIZES, growth, sizes


@pytest.mark.nightly
def test_a_job_outlives_each_fault():
    steps = 10 * len(soak.WAYS)
    assert soak.main(["--ranks", "4", "--every", "10", "--steps", str(steps)]) == 0


@pytest.mark.nightly
def test_the_example_of_the_recovery_guide_outlives_random_kills():
    assert soak.main(["--kills", "4"]) == 0


@pytest.mark.parametrize(
    ("name", "each_period", "found"),
    [
        ("KiB resident", 0, False),
        ("KiB resident", 30, False),
        ("KiB resident", 150, True),
        ("KiB allocated", 10, True),
        ("Python objects", 10, True),
        ("descriptors", 1, True),
        ("threads", 1, True),
        ("keys on the store", 1, True),
    ],
)
def test_growth_is_found(name, each_period, found):
    first = dict(zip(SIZES, [400_000, 140_000, 1_000_000, 30, 10, 8], strict=True))
    periods = []
    for period in range(60):
        rows = [dict(first), dict(first)]
        rows[0]["keys on the store"] += period % 7  # The number of keys fluctuates.
        rows[1][name] += each_period * period
        periods.append([list(row.values()) for row in rows])
    said = growth(periods)
    assert bool(said) == found
    assert not found or said.startswith(f"rank 1 had {first[name]} {name} ")


@pytest.mark.parametrize(("count", "kib"), [(1024, 64), (1, 65536)], ids=["arenas", "mapped"])
def test_allocated_memory_is_measured(count, kib):
    def allocated():
        return dict(zip(SIZES, sizes(dist.HashStore()), strict=True))["KiB allocated"]

    before = allocated()
    kept = [bytearray(1024 * kib) for _ in range(count)]
    assert allocated() - before == pytest.approx(len(kept) * kib, rel=0.1)
