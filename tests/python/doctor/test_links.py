# SPDX-License-Identifier: MIT
"""The self-test of torch's own collectives names the ranks between which they go wrong."""

import os
from datetime import timedelta
from itertools import combinations

import pytest
import torch
import torch.distributed as dist

from byzccl._base.machine import Machine
from byzccl._cli.doctor import links
from byzccl._cli.doctor.finding import Finding
from byzccl._cli.doctor.known_collectives import terms
from byzccl._cli.doctor.paths import Ranks
from byzccl.attack import DefectiveCollectives
from ranks import on_ranks


def examine(rank: int, port: int, name: str, seconds: int = 20) -> Finding:
    """Ranks 0 to 2 are on the host a, and rank 3 is on b."""
    os.environ["BYZCCL_NODE_NAME"] = "aaab"[rank]
    links.BYTES["cpu"], links.PAIR_BYTES["cpu"] = [1024, 1 << 16], [1024]
    store = dist.PrefixStore(name, dist.TCPStore("127.0.0.1", port))
    return links.examine_links(
        Ranks(store, rank, 4, torch.device("cpu"), timedelta(seconds=seconds))
    )


@pytest.mark.quick
@on_ranks(4, init=False, limit=120)
def test_a_bad_pair_or_rank_is_named_in_every_collective(rank: int, port: int) -> None:
    pair = "The fault lies between rank 1 (a) and rank 3 (b)"
    for collective, fault, cause in [
        ("all_reduce", {"kind": "scale", "min_elements": 10_000, "peer": 3}, pair),
        ("reduce_scatter", {"kind": "tail", "peer": 3}, pair),
        ("broadcast", {"kind": "exponent", "peer": 3}, pair),
        ("all_gather", {"kind": "order"}, "each contains rank 1 (a)"),
        ("all_to_all", {"kind": "stale", "peer": 0}, "between rank 0 (a) and rank 1 (a)"),
    ]:
        with DefectiveCollectives(rank == 1, collective, **fault):
            found = examine(rank, port, collective)
        assert found.broken and found.problem.startswith(f"Gloo: the {collective} of ")
        assert found.problem.endswith(cause) and "6 of 6 pairs" in found.value
    links.PAIR_SECONDS = 0 if rank == 2 else 1000
    healthy = examine(rank, port, "healthy")
    assert not healthy.broken and "2 of 6 pairs" in healthy.value


@on_ranks(4, init=False, limit=120)
def test_a_pair_that_hangs_is_named(rank: int, port: int) -> None:
    real = dist.all_reduce

    def all_reduce(x: torch.Tensor, group: dist.ProcessGroup) -> None:
        if rank == 2 and dist.get_process_group_ranks(group) == [0, 2]:
            raise RuntimeError("the link is down")
        real(x, group=group)

    dist.all_reduce = all_reduce
    found = examine(rank, port, "hang", seconds=5)
    assert found.problem.endswith("between rank 0 (a) and rank 2 (a)") and "6 of 6" in found.value


def test_the_cause_is_what_the_failed_groups_share() -> None:
    machines = [Machine(host) for host in "aaabbbccc"]
    for failed, cause in [
        ([], "is rare or needs a group that has not run"),
        ([(3, 4, 5)], "each uses the host b"),
        ([(0, 3), (4, 6)], "each uses the host b"),
        ([(0, 3), (1, 4)], "each uses the host a and the host b"),
        ([(0, 1), (6, 7)], "are (0, 1), (6, 7), on the hosts a, c"),
        (list(combinations(range(9), 2)), "the software or a common setting"),
    ]:
        assert links.common_cause(failed, 36, machines).endswith(cause)


@pytest.mark.parametrize("n", [1, 2, 5, 12, 256])
def test_each_pair_has_one_round_and_no_sum_is_rounded(n: int) -> None:
    rounds = list(links.pair_rounds(n))
    assert sorted(pair for pairs in rounds for pair in pairs) == list(combinations(range(n), 2))
    assert all(len(set().union(*pairs)) == 2 * len(pairs) for pairs in rounds)
    rows = terms(n, 0)
    assert rows.all() and rows.abs().sum(0).max() <= 256
