# SPDX-License-Identifier: MIT
"""A reduce-scatter of 16-bit vectors into float32 has the bits of one in float32."""

from contextlib import closing

import pytest
import torch

import byzccl
from narrow_vectors import compare_calls, vector_of
from ranks import on_ranks

RULES = (
    "krum(f=1)",
    "brute(f=1)",
    "bulyan(f=1)",
    "median",
    "mean",
    "clipped_mean(f=1)",
    "geometric_median",
    "arc(f=1)+nnm(f=1)+trimmed_mean(f=1)",
)
ALGORITHMS = pytest.mark.parametrize("algorithm", ["sharded", "ring"])


@ALGORITHMS
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@on_ranks(7, limit=120)
def test_every_kind_of_rule_keeps_its_bits_with_half_the_bytes(rank, algorithm, dtype):
    with closing(byzccl.Communicator(algorithm=algorithm)) as communicator:
        for rule in RULES:
            narrow, wide = compare_calls(communicator, vector_of(rank, 7 * 20_001, dtype), rule)
            assert narrow.bytes_sent < 0.56 * wide.bytes_sent, rule
        for d in (0, 7):
            compare_calls(communicator, vector_of(rank, d, dtype), RULES[0])


@pytest.mark.parametrize(
    "options",
    [
        {"integrity": "checked"},
        {"integrity": "checked", "algorithm": "ring"},
        {"integrity": "audited", "audit_rate": 1},
    ],
    ids=str,
)
@on_ranks(5, limit=120)
def test_integrity_checks_accept_narrow_vectors(rank, options):
    with closing(byzccl.Communicator(**options)) as communicator:
        x = vector_of(rank, 5 * 20_001, torch.bfloat16)
        x[5] = torch.nan if rank == 2 else 1
        for rule in ("krum(f=1)", "brute(f=1)", "median"):
            narrow, wide = compare_calls(communicator, x, rule)
            assert narrow.bytes_sent < 0.56 * wide.bytes_sent


@ALGORITHMS
@on_ranks(5, limit=120)
def test_the_filter_keeps_its_bits(rank, algorithm):
    """Each shard fills a segment of the ring in float32, but not in 16 bits."""
    filters = byzccl.HistoryFilter(seed=1), byzccl.HistoryFilter(seed=1)
    with closing(byzccl.Communicator(algorithm=algorithm)) as communicator:
        x = vector_of(rank, 5 * 1_200_000, torch.bfloat16)
        narrow, wide = compare_calls(communicator, x, "brute(f=1)", filters)
        assert narrow.bytes_sent < 0.56 * wide.bytes_sent
    torch.testing.assert_close(*(each.state_dict() for each in filters), rtol=0, atol=0)


@ALGORITHMS
@pytest.mark.parametrize("other", [torch.float32, torch.float16], ids=str)
@on_ranks(5)
def test_all_ranks_send_float32_if_one_has_another_type(rank, algorithm, other):
    with closing(byzccl.Communicator(algorithm=algorithm)) as communicator:
        x = vector_of(rank, 5 * 20_001, other if rank == 3 else torch.bfloat16)
        narrow, wide = compare_calls(communicator, x, "brute(f=1)")
        assert narrow.bytes_sent >= wide.bytes_sent


@on_ranks(3)
def test_sketched_adds_in_float32(rank):
    outputs = [torch.empty(1000), torch.empty(1000)]
    x = vector_of(rank, 3000, torch.bfloat16)
    with closing(byzccl.Communicator(algorithm="sketched")) as communicator:
        communicator.reduce_scatter(outputs[0], x, "mean").wait()
        communicator.reduce_scatter(outputs[1], x.float(), "mean").wait()
    assert torch.equal(*outputs)


@on_ranks(2)
def test_other_pairs_of_types_and_an_output_inside_the_input_are_refused(rank):
    x = torch.ones(8, dtype=torch.bfloat16)
    with closing(byzccl.Communicator()) as communicator:
        for out, whole in ((x[:4].double(), x), (x[:4].half(), x), (x[:4].clone(), x.float())):
            with pytest.raises(byzccl.InvalidArgument, match="must have the same dtype, or"):
                communicator.reduce_scatter(out, whole, "mean")
        with pytest.raises(byzccl.InvalidArgument, match="out overlaps x"):
            communicator.reduce_scatter(x.view(torch.float32), x, "mean")
        out = x[:4].to(torch.float32 if rank == 0 else torch.bfloat16, copy=True)
        with pytest.raises(byzccl.MismatchError, match="ranks disagree on dtype"):
            communicator.reduce_scatter(out, x, "mean").wait()
        compare_calls(communicator, x, "mean")
