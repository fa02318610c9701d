# SPDX-License-Identifier: MIT
"""Emulated hosts: network namespaces of this machine, joined by a bridge through slow links."""

from __future__ import annotations

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.python.support.hosts import Hosts, hosts

_CLONE_NEWNET = 0x40000000


@contextmanager
def emulated_hosts(count: int, megabits: int) -> Iterator[Hosts]:
    """Creates and removes the hosts. Raises PermissionError without root and iproute2."""
    # The queue is long enough that no packet is dropped, so that no byte is counted twice.
    shape = f"tc qdisc add dev eth0 root tbf rate {megabits}mbit burst 512kb latency 400ms"
    with hosts(count) as made:
        for host in range(count):
            command = made.command(host, *shape.split())
            done = subprocess.run(command, capture_output=True, text=True)
            if done.returncode != 0:
                raise PermissionError(f"tc cannot shape a link: {done.stderr.strip()}")
        yield made


def host_of(hosts: Hosts, rank: int, n: int) -> int:
    """Each host has the same number of consecutive ranks."""
    return rank // (n // hosts.count)


def enter(hosts: Hosts, rank: int, n: int) -> None:
    """Moves the calling process, which must have one thread, to the host of its rank."""
    namespace = hosts.name(host_of(hosts, rank, n))
    with open(f"/var/run/netns/{namespace}") as handle:
        if ctypes.CDLL(None, use_errno=True).setns(handle.fileno(), _CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace}")
    os.environ.update(GLOO_SOCKET_IFNAME="eth0", LOCAL_WORLD_SIZE=str(n // hosts.count))
