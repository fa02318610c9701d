# SPDX-License-Identifier: MIT
"""Prices the device memory that NCCL allocates for byzccl's communicators.

The prices are fitted to the allocations of NCCL 2.28.9, compiled for the CPU, among 8 emulated
H100s with NVSwitch. tests/python/gpu/test_memory_gpu.py checks which communicators byzccl opens.
"""

from __future__ import annotations

from dataclasses import dataclass

DEFAULT_CHANNELS, NVLS_CHANNELS = 24, 16
COSTLY_CHANNELS = 16  # kCostlyChannels in csrc/transport/nccl/channels.cpp
CHANNELS_IF_FUSED = 12  # kChannelsIfFused in the same file
FAR_CHANNELS = 2  # In a job on several nodes, NCCL gives each peer about so many.
MOST_RANKS_WITHOUT_NVLS = 4  # Among so few, NCCL chose NVLS for no sum of up to 2 GiB.
# These are MiB: for a communicator, for each of its channels, and for the buffers of a channel.
BASE, CHANNEL, NVLS_CHANNEL = 6, 6, 2
CONNECTION, NVLS_BUFFERS = 12, 16


@dataclass(frozen=True)
class NcclCommunicator:
    limit: int = 0  # maxCTAs, or 0
    peers: int = 0  # those of ncclSend and ncclRecv
    has_collectives: bool = True
    has_large_sums: bool = False  # NCCL gives these to NVLS.

    def mebibytes(self, *, is_one_node: bool = True) -> int:
        channels = min(self.limit or DEFAULT_CHANNELS, DEFAULT_CHANNELS)
        rounded, nvls = 1 << (channels - 1).bit_length(), min(channels, NVLS_CHANNELS)
        per_peer = rounded if is_one_node else min(rounded, FAR_CHANNELS)
        connections = self.has_collectives * channels + self.peers * per_peer
        of_nvls = nvls * (NVLS_CHANNEL + self.has_large_sums * NVLS_BUFFERS)
        return BASE + CHANNEL * rounded + CONNECTION * connections + of_nvls


def communicators(n: int, max_channels: int = 0) -> dict[str, list[NcclCommunicator]]:
    """Returns what each setting opens among n ranks, in order. HSDP has two shards."""
    costly = max_channels or COSTLY_CHANNELS
    small = NcclCommunicator(1)
    headers = NcclCommunicator(1, n - 1, has_collectives=False)

    def sums_among(ranks: int) -> NcclCommunicator:
        return NcclCommunicator(max_channels, has_large_sums=ranks > MOST_RANKS_WITHOUT_NVLS)

    return {
        "faults, DDP": [sums_among(n)],
        "faults, FSDP2": [NcclCommunicator(max_channels)],
        "faults, HSDP": [small, small, sums_among(n // 2)],
        "faults, C API": [headers, sums_among(n)],
        "attackers, or `sharded`": [NcclCommunicator(costly, n - 1)],
        "`ring`": [NcclCommunicator(max_channels)],
        "fused": [NcclCommunicator(max_channels or CHANNELS_IF_FUSED)],
        "fused, C API": [
            headers,
            NcclCommunicator(max_channels or CHANNELS_IF_FUSED, has_collectives=False),
        ],
    }


def mebibytes(setting: str, n: int, gpus: int = 8, max_channels: int = 0) -> int:
    """Returns NCCL's memory on each of n GPUs, of which a node has `gpus`."""
    opened = communicators(n, max_channels)[setting]
    return sum(one.mebibytes(is_one_node=n <= gpus) for one in opened)
