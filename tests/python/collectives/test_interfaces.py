# SPDX-License-Identifier: MIT
"""The network interface on which the Gloo connections of a communicator and a probe are made."""

import contextlib
import fcntl
import os
import socket
import struct

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks

pytestmark = pytest.mark.fresh_ranks  # The tests list their sockets.

SIOCGIFADDR = 0x8915


def other_interface():
    """Returns the name and the IPv4 address of this machine's first interface after `lo`."""
    with socket.socket() as probe:
        for _, name in socket.if_nameindex()[1:]:
            with contextlib.suppress(OSError):
                reply = fcntl.ioctl(probe, SIOCGIFADDR, struct.pack("40s", name.encode()))
                return name, socket.inet_ntoa(reply[20:24])
    pytest.skip("this machine has only the loopback interface")


def sockets():
    """Returns the local address and port of each of this process's IP sockets."""
    found = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{descriptor}").startswith("socket:"):
                with socket.socket(fileno=os.dup(int(descriptor))) as each:
                    if each.family in (socket.AF_INET, socket.AF_INET6):
                        found.add(each.getsockname()[:2])
    return found


def addresses_with(**variables):
    os.environ.pop("GLOO_SOCKET_IFNAME", None)
    os.environ.pop("NCCL_SOCKET_IFNAME", None)
    os.environ.update({f"{name}_SOCKET_IFNAME": value for name, value in variables.items()})
    before = sockets()
    ddp = DistributedDataParallel(torch.nn.Linear(2, 2))
    robust = byzccl.robustify(ddp, "mean", timeout=30)
    ddp(_batch := torch.ones(2)).sum().backward()
    assert robust.probe()[0].outcome == "healthy"
    opened = {address for address, _ in sockets() - before}
    dist.barrier()
    robust.communicator.close()
    return opened


@on_ranks(2)
def test_gloo_follows_the_interface_of_nccl_unless_it_has_its_own():
    name, address = other_interface()
    others = ",".join(each for _, each in socket.if_nameindex() if each != name)
    for value in (name, f"={name}", f"nowhere9,{name}", f"^={others}"):
        assert addresses_with(NCCL=value) == {address}, value
    assert addresses_with(NCCL="lo") == {"127.0.0.1"}
    assert addresses_with(NCCL=name, GLOO="lo") == {"127.0.0.1"}


@on_ranks(2)
def test_gloo_keeps_the_default_of_torch_without_a_filter_that_nccl_could_use():
    default = addresses_with()
    before = sockets()
    dist.barrier(dist.new_group(backend="gloo"))
    assert default == {address for address, _ in sockets() - before}
    for value in ("e", "nowhere9", "^nowhere9"):
        assert addresses_with(NCCL=value) == default, value
