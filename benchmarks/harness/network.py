# SPDX-License-Identifier: MIT
"""Emulated hosts: network namespaces of this machine, joined by a bridge through slow links."""

from __future__ import annotations

import ctypes
import os
import select
import socket
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing import get_context

from tests.python.support.hosts import Hosts, hosts, ip

_CLONE_NEWNET = 0x40000000
_SOL_PACKET, _PACKET_VNET_HDR, _SO_RCVBUFFORCE, _ALL_PROTOCOLS = 263, 15, 33, 3
_DESTINATION, _SOURCE = slice(10, 16), slice(16, 22)
"""The Ethernet addresses of a frame, after its virtio header."""


def _open_port(name: str) -> socket.socket:
    """Takes the interface off the bridge, and returns a socket for its frames."""
    ip("link", "set", name, "nomaster")
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    # With this header, frames of up to 64 KiB pass without segmentation or checksums.
    port.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
    port.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 64 << 20)
    port.bind((name, _ALL_PROTOCOLS))
    return port


def _forward(ports: list[socket.socket], seconds: float) -> None:
    """Acts as a switch that holds each frame for `seconds`, because a kernel may lack netem."""
    port_of: dict[bytes, socket.socket] = {}
    held: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        timeout = max(0, held[0][0] - time.monotonic()) if held else None
        for port in select.select(ports, [], [], timeout)[0]:
            frame = port.recv(1 << 17)
            port_of[frame[_SOURCE]] = port
            known = port_of.get(frame[_DESTINATION])
            for to in [known] if known else [other for other in ports if other is not port]:
                held.append((time.monotonic() + seconds, to, frame))
        while held and held[0][0] <= time.monotonic():
            _, to, frame = held.popleft()
            to.send(frame)


@contextmanager
def emulated_hosts(count: int, megabits: int, delay_ms: float = 0) -> Iterator[Hosts]:
    """Creates and removes the hosts. Raises PermissionError without root and iproute2.

    Each link delays both directions by `delay_ms`, so a frame between two hosts takes twice that.
    """
    # The queue is long enough that no packet is dropped, so that no byte is counted twice.
    shape = f"tc qdisc add dev eth0 root tbf rate {megabits}mbit burst 512kb latency 400ms"
    with hosts(count) as made:
        for host in range(count):
            command = made.command(host, *shape.split())
            done = subprocess.run(command, capture_output=True, text=True)
            if done.returncode != 0:
                raise PermissionError(f"tc cannot shape a link: {done.stderr.strip()}")
        if delay_ms == 0:
            yield made
            return
        ports = [_open_port(made.port(host)) for host in range(count)]
        switch = get_context("fork").Process(target=_forward, args=(ports, 2e-3 * delay_ms))
        switch.start()
        try:
            yield made
        finally:
            switch.kill()
            switch.join()
            for port in ports:
                port.close()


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
