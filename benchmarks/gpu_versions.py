# SPDX-License-Identifier: MIT
"""Prints the versions of the libraries that torch loads, for the head of the GPU report.

They can differ from those that torch was built for, because two wheels may install the same file.
"""

import ctypes

import torch


def loaded(library: str, function: str) -> int | str:
    version = ctypes.c_int()
    try:
        getattr(ctypes.CDLL(library), function)(ctypes.byref(version))
    except OSError:
        return "not found"
    return version.value or "unknown"


if __name__ == "__main__":
    runtime = f"libcudart.so.{str(torch.version.cuda).partition('.')[0]}"
    print("torch", torch.__version__)
    print("loaded CUDA runtime", loaded(runtime, "cudaRuntimeGetVersion"))
    print("loaded NCCL", loaded("libnccl.so.2", "ncclGetVersion"))
    print("loaded cuDNN", torch.backends.cudnn.version())
