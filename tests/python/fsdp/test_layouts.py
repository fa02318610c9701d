# SPDX-License-Identifier: MIT
"""What FSDP2 and HSDP have in common."""

import pytest
import torch

import byzccl
from byzccl.attack import inject
from ranks import on_ranks, run, same_on_all
from shard_modes import MODES, compare
from shards import mesh_of, once, sharded, shards, train

both = pytest.mark.parametrize("replicated", [False, True], ids=["FSDP", "HSDP"])


@pytest.mark.parametrize("replicated", [False, True], ids=["FSDP", "HSDP"])
def test_a_step_with_mean_equals_torchs_own(replicated):
    def body(rank):
        mesh = mesh_of(2, 2) if replicated else None
        for name in MODES:
            compare(name, rank, mesh)

    run(4 if replicated else 2, body, limit=120)


@both
@on_ranks(4)
def test_a_mismatch_is_raised_on_all_and_the_next_step_begins_cleanly(rank, replicated):
    mesh = mesh_of(2, 2) if replicated else None
    plain, model = sharded(mesh=mesh), sharded(mesh=mesh)
    robust = byzccl.robustify(model, "median")
    if rank == 1:
        robust.rule = "mean"
    with pytest.raises(byzccl.MismatchError, match="rule: median from ranks 0, 2, 3; mean from"):
        once(model, rank, 0)
    assert isinstance(robust.error, byzccl.MismatchError)
    robust.rule = byzccl.Mean()
    model.zero_grad()
    for each in (plain, model):
        once(each, rank, 0)
    assert robust.error is None
    torch.testing.assert_close(shards(model), shards(plain))


@both
def test_integrity_changes_no_bits(replicated):
    def body(rank):
        mesh = mesh_of(3, 2) if replicated else None

        def bits(algorithm, **options):
            model = sharded(mesh=mesh)
            robust = byzccl.robustify(model, "mda(f=1)", algorithm=algorithm, **options)
            steps = [[s.tolist() for s in shards] for shards in train(model, rank, 2)]
            assert robust.report().healed == ()
            return steps

        for algorithm in ("sharded", "ring"):
            audited = bits(algorithm, integrity="audited", audit_rate=1)
            assert bits(algorithm) == bits(algorithm, integrity="checked") == audited, algorithm

    run(6 if replicated else 3, body, limit=60)


@both
def test_a_rank_that_alters_results_is_named_on_all_ranks(replicated):
    """Ranks that hold other shards and receive nothing from the faulty rank also blame it.

    The gradient is so small that the last voter owns all of it.
    """
    n = 6 if replicated else 3

    def body(rank):
        model = sharded(mesh=mesh_of(3, 2) if replicated else None)
        with inject(deceit="tamper" if rank == n - 1 else "none"):
            robust = byzccl.robustify(model, "mda(f=1)", integrity="checked")
        with pytest.raises(byzccl.TransportError, match="alters messages: in 3 tries") as caught:
            once(model, rank, 0)
        assert robust.error is caught.value
        return caught.value.suspects, str(caught.value)

    suspects, says = same_on_all(n, body, limit=60)
    assert suspects == (n - 1,) and "no digest fitted" in says
