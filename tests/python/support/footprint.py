# SPDX-License-Identifier: MIT
"""Measures the memory, descriptors and threads of a process, and finds those that keep growing."""

from __future__ import annotations

import ctypes
import gc
import os
import sys
from collections.abc import Sequence
from typing import ClassVar

import torch.distributed as dist

SIZES = {
    "KiB resident": (0.01, 0, 0),
    "KiB allocated": (0, 256, 1),
    "Python objects": (0, 250, 1),
    "descriptors": (0, 2, 0),
    "threads": (0, 2, 0),
    "keys on the store": (0, 16, 0),
}
"""The allowed growth over a run: a fraction, a constant, and an amount per period.

Each new group has new threads. Torch and Python keep small records of them after they have ended.
They also touch new pages of glibc's arenas, so resident memory shows only large leaks.
"""

LIBC = ctypes.CDLL("libc.so.6")


class Heap(ctypes.Structure):
    """glibc's `struct mallinfo2`, in bytes."""

    _fields_: ClassVar = [
        ("before", ctypes.c_size_t * 4),
        ("mapped", ctypes.c_size_t),
        ("between", ctypes.c_size_t * 2),
        ("in_arenas", ctypes.c_size_t),
        ("after", ctypes.c_size_t * 2),
    ]


def allocated_bytes() -> int:
    """Returns the bytes allocated by malloc in all threads. It needs glibc 2.33."""
    mallinfo2 = LIBC.mallinfo2
    mallinfo2.restype = Heap
    heap = mallinfo2()
    return heap.mapped + heap.in_arenas


def python_objects() -> int:
    """Counts the blocks on Python's heap, after clearing garbage and the method cache."""
    gc.collect()
    (sys._clear_internal_caches if sys.version_info >= (3, 13) else sys._clear_type_cache)()
    blocks = sys.getallocatedblocks()
    assert blocks > 0, "Python does not count its objects under PYTHONMALLOC=malloc"
    return blocks


def sizes(store: dist.Store) -> list[int]:
    """Returns this process's value for each entry of SIZES."""
    objects = python_objects()  # This comes first, because it frees garbage.
    with open("/proc/self/statm") as statm:
        resident = int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    files, threads = (len(os.listdir(f"/proc/self/{name}")) for name in ("fd", "task"))
    return [resident // 1024, allocated_bytes() // 1024, objects, files, threads, store.num_keys()]


def growth(periods: Sequence[Sequence[Sequence[int]]]) -> str:
    """Describes the first size in [periods, ranks, SIZES] that has grown, or returns "".

    A leak is never released, so the minimum of the last third is compared with that of the first.
    """
    third = len(periods) // 3
    if third == 0:
        return ""
    for rank in range(len(periods[0])):
        for what, (name, (share, few, each)) in enumerate(SIZES.items()):
            first = min(period[rank][what] for period in periods[:third])
            last = min(period[rank][what] for period in periods[-third:])
            if last > first * (1 + share) + few + each * len(periods):
                return (
                    f"rank {rank} had {first} {name} at first and {last} at last, over "
                    f"{len(periods)} periods: something leaks"
                )
    return ""
