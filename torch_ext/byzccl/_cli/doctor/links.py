# SPDX-License-Identifier: MIT
"""Finds the ranks or hosts between which torch's own collectives go wrong."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch.distributed as dist

from byzccl._base.machine import Machine, this_machine
from byzccl._cli.doctor.finding import Finding
from byzccl._cli.doctor.known_collectives import BACKENDS, calls, default_group, wrong_elements
from byzccl._cli.doctor.paths import Ranks
from byzccl._collectives.store_meeting import Rounds
from byzccl.errors import Error

BYTES = {"cpu": [1 << k for k in range(8, 25, 4)], "cuda": [1 << k for k in range(8, 29)]}
"""The sizes at which NCCL changes its protocol depend on the topology, so all powers of 2 run."""
PAIR_BYTES = {"cpu": [1 << 10, 1 << 18], "cuda": [1 << 10, 1 << 15, 1 << 20, 1 << 25]}
PAIR_SECONDS = 60
"""No further pairs begin after this time."""
REMEDY = (
    "run it again without the named hosts. On GPUs, also run it with one setting at a time; the "
    "one that helps shows the cause. NCCL_P2P_DISABLE=1 avoids direct copies between GPUs, which "
    "an IOMMU or ACS can break. NCCL_PROTO=^LL128 avoids that protocol, NCCL_NVLS_ENABLE=0 avoids "
    "sums in NVLink switches, NCCL_NET_GDR_LEVEL=LOC avoids GPUDirect RDMA, and NCCL_IB_DISABLE=1 "
    "avoids InfiniBand. "
    "Then try it without your own NCCL settings, and with another version of NCCL"
)
_LISTED = 8

Group = tuple[int, ...]


class Failure(NamedTuple):
    """The first call of a group that has gone wrong on one of its ranks."""

    size: int
    rank: int
    text: str
    group: Group


def pair_rounds(n: int) -> Iterator[list[Group]]:
    """Yields lists of disjoint pairs, which together contain each pair of n ranks once.

    The first rounds have the pairs that rings and trees are likely to use: consecutive ranks, and
    ranks whose numbers differ in one bit.
    """
    masks = range(1, 1 << (n - 1).bit_length())
    for mask in sorted(masks, key=lambda mask: bool(mask & mask - 1 and mask & mask + 1)):
        yield [(rank, rank ^ mask) for rank in range(n) if rank < rank ^ mask < n]


def _listed(items: Sequence[object]) -> str:
    more = f" and {len(items) - _LISTED} more" * (len(items) > _LISTED)
    return ", ".join(map(str, items[:_LISTED])) + more


def common_cause(failed: Sequence[Group], tested: int, machines: Sequence[Machine]) -> str:
    """Says what the subgroups that have failed, of so many, have in common."""
    if not failed:
        return "No smaller group fails, so the fault is rare or needs a group that has not run"
    if len(failed) == tested > 1:
        return "Every smaller group fails, which points to the software or a common setting"
    shared = sorted(set.intersection(*map(set, failed)))
    named = " and ".join(f"rank {rank} ({machines[rank]})" for rank in shared)
    if len(shared) == 2:
        return f"The fault lies between {named}"
    listed = f"The groups that fail are {_listed(failed)}"
    if len(shared) == 1:
        return f"{listed}, and each contains {named}"
    hosts = [{machines[rank].host for rank in group} for group in failed]
    if common := sorted(set.intersection(*hosts)):
        return f"{listed}, and each uses the host {' and the host '.join(common)}"
    return f"{listed}, on the hosts {_listed(sorted(set.union(*hosts)))}"


class _Search:
    """The ranks share their results through the store, because a collective may be wrong."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        timeout = 4 * ranks.timeout  # A rank may first wait for a collective that hangs.
        self._share = Rounds(ranks.store, "links", ranks.rank, ranks.size, timeout).exchange
        self.machines: list[Machine] = []
        self.failures: list[Failure] = []
        self.tested: list[Group] = []
        """The subgroups that have run."""

    def run(self) -> None:
        everybody, device = tuple(range(self._ranks.size)), self._ranks.device
        self.machines = [Machine.parse(text) for text in self._share(this_machine(device).text)]
        with default_group(self._ranks, "collectives"):
            self._test([everybody], BYTES[device.type])
            # A fault of large calls must also get its chance between two ranks.
            sizes = sorted({*PAIR_BYTES[device.type], *(one.size for one in self.failures)})
            hosts: dict[str, Group] = {}
            for rank, machine in enumerate(self.machines):
                hosts[machine.host] = (*hosts.get(machine.host, ()), rank)
            if groups := [group for group in hosts.values() if 2 < len(group) < len(everybody)]:
                self._test(groups, BYTES[device.type])
                self.tested += groups
            deadline = time.monotonic() + PAIR_SECONDS
            for pairs in pair_rounds(len(everybody)):
                self._test(pairs, sizes)
                self.tested += pairs
                if any(self._share("late" * (time.monotonic() > deadline))):
                    break

    def _test(self, groups: list[Group], sizes: Sequence[int]) -> None:
        """Tests disjoint groups at the same time."""
        own, first = None, None
        for members in groups:  # Torch names groups by a count, so all ranks must create each.
            try:
                group = dist.new_group(list(members), self._ranks.timeout)
            except RuntimeError as error:
                first = self._failure(members, sizes[0], "the connection", error)
                continue
            if isinstance(group, dist.ProcessGroup):  # This rank is a member.
                own, first = group, self._first_failure(group, members, sizes)
        found = filter(None, map(json.loads, self._share(json.dumps(first))))
        self.failures += [Failure(size, rank, text, tuple(of)) for size, rank, text, of in found]
        if own is not None:
            dist.destroy_process_group(own)

    def _first_failure(
        self, group: dist.ProcessGroup, members: Group, sizes: Sequence[int]
    ) -> Failure | None:
        first = None
        for seed, call in enumerate(calls(sizes)):  # The peers go on after a wrong result.
            what = f"the {call.describe(len(members))}"
            try:
                if wrong := wrong_elements(call, group, self._ranks.device, seed):
                    first = first or self._failure(members, call.size, what, wrong)
            except RuntimeError as error:
                return first or self._failure(members, call.size, what, error)
        return first

    def _failure(self, members: Group, size: int, what: str, reason: object) -> Failure:
        rank, line = self._ranks.rank, str(reason).partition("\n")[0]
        where = f"among {len(members)} ranks fails on rank {rank} ({self.machines[rank]})"
        return Failure(size, rank, f"{what} {where}: {line:.300}", members)


def examine_links(ranks: Ranks) -> Finding:
    """Tests torch's collectives among all ranks, in each host and in pairs. All ranks call it."""
    search, problems = _Search(ranks), []
    try:
        search.run()
    except (Error, RuntimeError) as error:
        problems.append("The test has not finished: " + str(error).partition("\n")[0])
    if search.failures:
        failed = sorted({failure.group for failure in search.failures} & set(search.tested))
        cause = [common_cause(failed, len(search.tested), search.machines)] if search.tested else []
        problems = [search.failures[0].text, *cause, *problems]
    pairs = sum(len(group) == 2 for group in search.tested)
    value = (
        f"up to {max(BYTES[ranks.device.type]) / 2**20:.3g} MiB among all ranks, and "
        f"{pairs} of {ranks.size * (ranks.size - 1) // 2} pairs"
    )
    backend = BACKENDS[ranks.device.type]
    problem = f"{backend}: {'. '.join(problems)}" if problems else ""
    return Finding("torch's collectives", backend, value, problem, REMEDY, broken=bool(problems))
