# SPDX-License-Identifier: MIT
"""Measures a DDP step over several hosts whose links are the bottleneck, as in a cluster.

The hosts are network namespaces of this machine, joined by a bridge, and each host's outgoing link
is rate-limited. The benchmark creates and removes them, so it needs root and iproute2. It gives the
time of a step and the bytes on the busiest link as multiples of those of plain DDP in the same run.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from benchmarks.step_cost.ddp import Setting
from benchmarks.step_cost.record import Record, command_line
from benchmarks.step_cost.variants import (
    SHARDED,
    SKETCHED,
    SKETCHED_MDA,
    Variant,
    check_turns,
    compare,
)
from tests.python.support.hosts import Hosts, hosts

_CLONE_NEWNET = 0x40000000
_BATCH = 8


@dataclass(frozen=True)
class Cluster:
    hosts: int
    ranks_per_host: int
    variants: tuple[Variant, ...]


CLUSTERS = {
    "2x4": Cluster(2, 4, (SHARDED, SKETCHED, SKETCHED_MDA, Variant("krum(f=1)", "sketched"))),
    "3x3": Cluster(3, 3, (Variant("median"), Variant("median", by_node=True))),
}


def _limit_links(network: Hosts, megabits: int) -> None:
    """Raises PermissionError if this machine cannot limit the rate of a link."""
    # The queue is long enough that no packet is dropped, so that no byte is counted twice.
    limit = f"tc qdisc add dev eth0 root tbf rate {megabits}mbit burst 512kb latency 400ms"
    for host in range(network.count):
        command = network.command(host, *limit.split())
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode != 0:
            raise PermissionError(f"tc cannot limit the rate of a link: {done.stderr.strip()}")


def _enter(namespace: str) -> None:
    """Moves the calling process, which must have one thread, into a named network namespace."""
    with open(f"/var/run/netns/{namespace}") as handle:
        if ctypes.CDLL(None, use_errno=True).setns(handle.fileno(), _CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace}")


def _measure(cluster: Cluster, network: Hosts, args: argparse.Namespace) -> list[dict[str, Any]]:
    per_host = cluster.ranks_per_host

    def prepare(rank: int) -> None:
        _enter(network.name(rank // per_host))
        os.environ.update(GLOO_SOCKET_IFNAME="eth0", LOCAL_WORLD_SIZE=str(per_host))

    def link_bytes(rank: int) -> int:
        return network.bytes_from(rank // per_host)

    setting = Setting(cluster.hosts * per_host, args.megabytes, _BATCH, accelerator=False)
    figures = compare(setting, cluster.variants, args.turns, args.seconds, prepare, link_bytes)
    facts = {"step": "hosts", "hosts": cluster.hosts, "megabits": args.megabits}
    return [facts | figure for figure in figures]


def main() -> None:
    parser = command_line("costs.hosts", __doc__)
    parser.add_argument("--only", choices=list(CLUSTERS), help="hosts x ranks; default: both")
    parser.add_argument("--megabits", type=int, default=800, help="per second, on each link")
    parser.add_argument("--megabytes", type=float, default=25, help="of the gradient")
    parser.add_argument("--turns", type=check_turns, default=15, help="at most, of each variant")
    parser.add_argument("--seconds", type=float, default=55, help="of each cluster, roughly")
    args = parser.parse_args()
    # The namespaces must also be removed if the benchmark is terminated.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    record = Record(args.json, args.commit)
    for cluster in [CLUSTERS[args.only]] if args.only else CLUSTERS.values():
        with ExitStack() as stack:
            try:
                network = stack.enter_context(hosts(cluster.hosts))
                _limit_links(network, args.megabits)
            except PermissionError as error:
                print(f"The benchmark over hosts needs root and iproute2, and is left out: {error}")
                return
            print(f"{cluster.hosts} hosts of {cluster.ranks_per_host} ranks", flush=True)
            record.figures += _measure(cluster, network, args)
        record.save()


if __name__ == "__main__":
    main()
