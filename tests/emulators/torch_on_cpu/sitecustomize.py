# SPDX-License-Identifier: MIT
"""Puts the emulator under torch and byzccl in each Python process that `run` starts."""

import ctypes
import os

import torch

CYCLES_PER_MICROSECOND = 2000

process = ctypes.CDLL(None)


def sleep(cycles: int) -> None:
    stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
    microseconds = ctypes.c_void_p(cycles // CYCLES_PER_MICROSECOND)
    torch.cuda.check_error(process.cudaLaunchHostFunc(stream, process.usleep, microseconds))


def count_devices() -> int:
    are_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") == ""
    return 0 if are_hidden else int(os.environ["CUDA_ON_CPU_DEVICES"])


torch.cuda._sleep = sleep
# As with NVML, a process that has only counted its devices may still fork.
torch.cuda._raw_device_count_nvml = count_devices
operators = ctypes.CDLL(os.environ["TORCH_ON_CPU_OPERATORS"])
if count_devices() > 0:  # The switch for flash attention also applies to the CPU's own.
    operators.torch_on_cpu_avoid_libraries()
operators.torch_on_cpu_replace_kernels()
# The extension takes a CUDA part that is already loaded in place of its own.
ctypes.CDLL(os.environ["TORCH_ON_CPU_CUDA_PART"], ctypes.RTLD_GLOBAL)
