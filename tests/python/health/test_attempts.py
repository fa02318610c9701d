# SPDX-License-Identifier: MIT
"""A job that restarts on the same store reads no key of its earlier attempts."""

import os
from functools import partial

import pytest
import torch
import torch.distributed as dist
from probed import batch, mlp, train
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._collectives.store_meeting import store_of_attempt
from ranks import listen, run


@pytest.mark.parametrize("entry", ["robustify", "verify"])
def test_a_second_attempt_does_not_depend_on_what_the_first_has_left(entry, port):
    def attempt(rank):
        os.environ["TORCHELASTIC_RESTART_COUNT"] = str(rank)  # Each host counts by itself.
        store = dist.TCPStore("127.0.0.1", port)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=3)
        said, ddp = listen(), DistributedDataParallel(mlp())
        if entry == "verify":
            owner = byzccl.verify(3)
        else:
            owner = byzccl.robustify(ddp, against="faults", verify_every=3, probe_every=4)
        train(ddp, 12)
        assert said == [] and owner.metrics()["byzccl/last_clean_step"] == 9
        dist.all_reduce(torch.ones(1))

    def spoil(_):
        """It removes torch's own keys, with which Gloo could not connect again."""
        store, kept = dist.TCPStore("127.0.0.1", port), []
        for key in store.list_keys():
            if "byzccl" in key:
                store.set(key, "spoilt")
                kept.append(key)
            else:
                store.delete_key(key)
        return kept

    run(3, attempt, init=False, limit=120)
    (kept,) = run(1, spoil, init=False)
    run(3, attempt, init=False, limit=120)
    (left,) = run(1, lambda _: dist.TCPStore("127.0.0.1", port).multi_get(kept), init=False)
    assert kept and set(left) == {b"spoilt"}


@pytest.mark.parametrize(("failed", "manual"), [((2,), False), ((0, 1), False), ((0,), True)])
def test_a_rank_that_had_failed_before_its_first_update_follows_the_others(failed, manual, port):
    def attempt(rank, is_first):
        store = dist.TCPStore("127.0.0.1", port)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=3)
        said, ddp = listen(), DistributedDataParallel(mlp())
        # The first result may take three steps, and two that arrive together count as one check.
        verifier = byzccl.verify(6, manual_steps=manual)
        optimizer = torch.optim.SGD(ddp.parameters(), 0.1)
        for step in range(1 if is_first else 24):
            ddp(batch(step)).square().mean().backward()
            if is_first and rank in failed:
                break
            if not is_first and step == 0 and rank not in failed:
                store.wait([f"updated/{each}" for each in failed])
            optimizer.step()
            if manual:
                verifier.step()
            store.set(f"updated/{rank}", "")
        dist.barrier()
        return (
            said,
            verifier.metrics()["byzccl/last_clean_step"],
            verifier.metrics()["byzccl/checks"],
        )

    def remove_keys_of_torch(_):
        store = dist.TCPStore("127.0.0.1", port)
        for key in store.list_keys():
            if "byzccl" not in key:
                store.delete_key(key)

    run(3, partial(attempt, is_first=True), init=False, limit=120)
    run(1, remove_keys_of_torch, init=False)
    assert run(3, partial(attempt, is_first=False), init=False, limit=120) == [([], 18, 4)] * 3


def test_ranks_find_their_attempt_in_any_order_and_with_any_size():
    store = dist.HashStore()
    for size, order in (2, [0, 1]), (2, [1]), (2, [1, 0]), (3, [2, 0, 1]), (2, [0, 1]):
        counts = [store_of_attempt(store, rank, size).add("arrivals", 1) for rank in order]
        assert counts == list(range(1, len(order) + 1))
