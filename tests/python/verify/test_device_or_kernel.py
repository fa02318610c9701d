# SPDX-License-Identifier: MIT
"""Which errors confirm a device, and which may be due to a kernel or to the program."""

import random

import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl import _C
from byzccl.attack import DefectiveKernels


def first_steps(n, steps, work, store=None):
    """Verifies `work(rank, step)` on n ranks in turn. Returns the first step of each verdict."""
    store, cores, first = (
        store or dist.HashStore(),
        [_C.Verifier(1, 1 << 20, "") for _ in range(n)],
        {},
    )
    for rank, core in enumerate(cores):
        core.connect(store, rank, n)
    for step in range(steps):
        for rank, core in enumerate(cores):
            core.begin_step(step)
            work(rank, step)
            core.end_step(False)
        own, *others = (core.collect(step, []).verdicts for core in cores)
        assert all(each == own for each in others)
        for rank, outcome, *_ in own:
            first.setdefault((rank, outcome), step)
    return first


def layers(length, is_wrong, widths=(8, 16, 24)):
    with DefectiveKernels(is_wrong, "mm", seed=length):
        for width in widths:
            torch.ones(length, 8) @ torch.ones(8, width)


def test_many_errors_of_one_step_are_transient():
    assert first_steps(3, 8, lambda *at: layers(8, at == (1, 2))) == {(1, "transient"): 3}


@pytest.mark.parametrize("n", [1, 2, 4])
def test_a_kernel_that_fails_for_one_length_confirms_no_device(n):
    def work(rank, step):
        length = 48 if rank == 0 and step % 3 == 2 else lengths.randrange(32, 40)
        layers(length, length == 48)

    lengths = random.Random(0)
    assert first_steps(n, 30, work) == {(0, "transient"): 3}


@pytest.mark.parametrize(
    ("n", "length", "widths", "step"),
    [
        pytest.param(2, lambda rank, step: 8, [8], 3, id="a peer has the shape"),
        pytest.param(2, lambda rank, step: 8 + rank, [8], None, id="no peer has the shape"),
        pytest.param(2, lambda rank, step: 8 + rank, [8, 16], 6, id="two shapes of its own"),
        pytest.param(2, lambda rank, step: 8 + rank + 2 * step, [8], 6, id="always new shapes"),
        pytest.param(1, lambda rank, step: 8, [8], None, id="alone with one shape"),
        pytest.param(1, lambda rank, step: 8, [8, 16], 3, id="alone with two shapes"),
        pytest.param(1, lambda rank, step: 8 + step, [8], 3, id="alone with new shapes"),
    ],
)
def test_a_device_needs_a_peer_that_has_passed_or_several_shapes(n, length, widths, step):
    found = first_steps(n, 12, lambda rank, step: layers(length(rank, step), rank == 0, widths))
    assert found == {(0, "transient"): 1} | ({(0, "device"): step} if step else {})


def test_peers_confirm_an_optimizer_whose_shard_has_other_shapes():
    def work(rank, step):
        with DefectiveKernels(rank == 0, "_foreach_sqrt_"):
            torch._foreach_sqrt_([torch.ones(64 + rank)])

    assert first_steps(2, 4, work)[0, "device"] == 3


def test_the_summaries_of_a_healthy_job_do_not_grow_with_its_ranks_and_shapes():
    def longest(n):
        store = dist.HashStore()
        assert first_steps(n, 4, lambda rank, _: layers(8 + rank, 0, range(8, 8 + n)), store) == {}
        return max(len(store.get(key)) for key in store.list_keys() if "/" in key)

    assert longest(8) == longest(2)


@pytest.mark.parametrize(("cause", "outcome"), [("device", "device"), ("race", "transient")])
def test_a_write_of_another_stream_to_an_operand_counts_only_once(cause, outcome):
    source = torch.ones(8)

    @torch.library.custom_op(f"verified::{cause}", mutates_args=())
    def read(x: torch.Tensor) -> torch.Tensor:
        result = x + source
        (x if cause == "race" else source).numpy()[0] += 1  # Torch does not notice this write.
        return result

    byzccl.declare_pure(f"verified::{cause}")
    with byzccl.verify(1, manual_steps=True) as verifier:
        for _ in range(6):
            read(torch.ones(8))
            verifier.step()
    (verdict,) = verifier.verdicts()
    assert verdict.outcome == outcome
    assert ("doctor --operands" in verdict.reason) == (cause == "race")
    assert ("another stream" in verifier.verified().skip_reason) == (cause == "race")
