# SPDX-License-Identifier: MIT
"""Prints the GPUs and the versions of the libraries, or fails with what is missing.

torch may load other versions than it was built for, because two wheels may install the same file.
"""

import sys

import torch

import byzccl
from benchmarks.harness.results import machine


def main() -> None:
    if not torch.cuda.is_available():
        sys.exit(f"torch {torch.__version__} finds no GPU.")
    build = byzccl._C.build_info()
    if not byzccl.supports_cuda():
        sys.exit(f"This byzccl cannot use CUDA and NCCL: {build}")
    facts = machine()
    print("byzccl {byzccl}, commit {commit}, torch {torch}, Python {python}".format(**facts))
    print("{processor}, {num_cpus} cores".format(**facts))
    for index in range(torch.cuda.device_count()):
        gpu = torch.cuda.get_device_properties(index)
        print(f"GPU {index}: {gpu.name}, sm_{gpu.major}{gpu.minor}, {gpu.total_memory >> 30} GiB")
    print(*(f"{name} {value}" for name, value in build.items()), sep=", ")


if __name__ == "__main__":
    main()
