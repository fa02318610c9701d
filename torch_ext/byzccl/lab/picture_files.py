# SPDX-License-Identifier: MIT
"""Readers for published image files: MNIST's idx format and the binary version of CIFAR-10."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from byzccl._base.input_limits import MAX_PICTURE_BYTES, MIB
from byzccl._base.user_input import open_bytes, read_at_most

Pixels = NDArray[np.uint8]
Labels = NDArray[np.int64]
RECORD = 1 + 3 * 32 * 32  # CIFAR-10: a label, then 32 x 32 bytes each of red, green and blue


def read_idx(root: Path, part: str, dataset: str) -> tuple[Pixels, Labels]:
    """Images [count, height, width] and labels [count] of "train" or "t10k".

    The files are in `root`, or where torchvision's class `dataset` puts them below it. Raises
    FileNotFoundError, or ValueError for a file that is not what its name says.
    """
    folders = (root, root / "raw", root / dataset / "raw")
    pixels = read_bytes(find(folders, f"{part}-images-idx3-ubyte"))
    labels = read_bytes(find(folders, f"{part}-labels-idx1-ubyte"))
    if pixels.ndim != 3 or labels.ndim != 1 or len(pixels) != len(labels) or not pixels.size:
        raise ValueError(
            f"{root}: {part} has pictures {list(pixels.shape)} and labels {list(labels.shape)}"
        )
    return pixels, labels.astype(np.int64)


def find(folders: tuple[Path, ...], name: str) -> Path:
    """Finds the file, gzipped or not. Some tools unpack it as train-images.idx3-ubyte."""
    for folder in folders:
        for spelling in (f"{name}.gz", name, name.replace("-idx", ".idx")):
            if (folder / spelling).is_file():
                return folder / spelling
    raise FileNotFoundError(f"there is no {name} or {name}.gz in {' or '.join(map(str, folders))}")


def read_bytes(path: Path) -> Pixels:
    """An array of bytes in MNIST's idx format: two zeros, type 8, rank, big-endian sizes, data."""
    with open_bytes(path) as file:
        head = file.read(4)
        sizes = file.read(4 * head[3]) if len(head) == 4 else b""
        if head[:3] != b"\0\0\x08" or not 0 < len(sizes) == 4 * head[3] <= 12:
            raise ValueError(f"{path} is not an idx file of bytes")
        shape = [int(size) for size in np.frombuffer(sizes, ">u4")]
        count = math.prod(shape)
        check_size(f"{path} says {shape}", count)
        content = read_at_most(file, count + 1)
    if len(content) != count:
        has = "more" if len(content) > count else len(content)
        raise ValueError(f"{path} says {shape}, {count} bytes, and has {has}")
    return np.frombuffer(content, np.uint8).reshape(shape)


def check_size(what: str, count: int) -> None:
    if count > MAX_PICTURE_BYTES:
        raise ValueError(f"{what}: more than the limit of {MAX_PICTURE_BYTES // MIB} MiB")


def read_cifar(root: Path, names: list[str]) -> tuple[Pixels, Labels]:
    """Images [count, 3, 32, 32] and labels [count] of the named files of the binary version.

    The Python version is not supported: it is a pickle, which can run arbitrary code.
    """
    inside = root / "cifar-10-batches-bin"
    folder = inside if inside.is_dir() else root
    records = []
    for name in names:
        path = folder / name
        if not path.is_file():
            raise FileNotFoundError(
                f"there is no {name} in {folder}: CIFAR-10 must be its binary version "
                "(cifar-10-binary.tar.gz, unpacked)"
            )
        check_size(str(path), path.stat().st_size)
        content = path.read_bytes()
        if len(content) == 0 or len(content) % RECORD:
            raise ValueError(f"{path} has {len(content)} bytes, not a multiple of {RECORD}")
        records.append(np.frombuffer(content, np.uint8).reshape(-1, RECORD))
    rows = np.concatenate(records)
    labels = rows[:, 0].astype(np.int64)
    if labels.max() > 9:
        raise ValueError(f"{folder}: a label is {labels.max()}, and CIFAR-10 has 0 to 9")
    return rows[:, 1:].reshape(-1, 3, 32, 32), labels
