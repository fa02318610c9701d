# SPDX-License-Identifier: MIT
"""The doctor's GPU checks: whether this build, this torch and this machine are compatible."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.distributed import HashStore

from byzccl import _C
from byzccl._cli.doctor.finding import Finding, tried
from byzccl._cli.doctor.paths import Ranks, time_mean
from byzccl._collectives import launch_order
from byzccl._rules.local import aggregate

BUILD_AGAIN = (
    "get nvcc with `pip install torch numpy 'cuda-toolkit[nvcc,cccl,crt,nvvm]'`, and then run "
    "`BYZCCL_CUDA=ON pip install .` in byzccl's clone (docs/guide/install.md)"
)
OLDEST = 75
"""The lowest compute capability that the kernels support."""


class Gpu(NamedTuple):
    """One device that torch can use."""

    name: str
    capability: int
    """The compute capability, such as 90 for sm_90."""
    gib: float


def _query_gpus() -> list[Gpu]:
    """Raises if CUDA cannot start, because torch counts the GPUs through NVML, without CUDA."""
    found = []
    for index in range(torch.cuda.device_count()):
        seen = torch.cuda.get_device_properties(index)
        found.append(Gpu(seen.name, 10 * seen.major + seen.minor, seen.total_memory / 2**30))
    return found


def gpus() -> list[Gpu]:
    """Returns the GPUs in torch's order; empty if torch has no CUDA or CUDA cannot start."""
    try:
        return _query_gpus()
    except Exception:  # machine() reports the reason.
        return []


def _text(version: int) -> str:
    return f"{version // 1000}.{version % 1000 // 10}"


def runs_on(architectures: str, capability: int) -> bool:
    """Whether kernels built for `architectures` run on a GPU of `capability`.

    "90-real" is machine code, for its generation from that minor version on; "90-virtual" is
    compiled by the driver for this and every later GPU; "90" is both. "90a" runs on 90 alone.
    """
    for number, suffix, kind in re.findall(r"(\d+)([af]?)(?:-(real|virtual))?", architectures):
        built = int(number)
        if suffix == "a":
            fits = capability == built
        elif suffix == "f" or kind == "real":
            fits = built // 10 == capability // 10 and built <= capability
        else:
            fits = built <= capability
        if fits:
            return True
    return False


def _nccl_text(version: int) -> str:
    return f"{version // 10000}.{version // 100 % 100}.{version % 100}"


def nccl_version(info: dict[str, Any], devices: list[Gpu]) -> Finding:
    """Compares the NCCL that byzccl was built with to the loaded one, which is torch's copy."""
    if info["cuda_unloadable"]:
        return Finding("versions", "NCCL", "not looked for, as byzccl's CUDA cannot be loaded")
    built, loaded = info["nccl"], info["nccl_runtime"]
    if not built:
        return Finding(
            "versions",
            "NCCL",
            "byzccl was built without",
            "there is a GPU, and byzccl was built without NCCL" if devices else "",
            f"{BUILD_AGAIN} with --config-settings=cmake.define.BYZCCL_NCCL=ON",
        )
    old = loaded < built
    return Finding(
        "versions",
        "NCCL",
        f"built with {_nccl_text(built)}, {_nccl_text(loaded)} is loaded",
        f"NCCL {_nccl_text(loaded)} is loaded, older than what byzccl was built with"
        if old
        else "",
        "build byzccl again with the NCCL of this torch",
    )


def cuda_version(info: dict[str, Any], devices: list[Gpu]) -> Finding:
    """Compares the CUDA that byzccl was built with to the runtime and the driver."""
    torchs = f"torch has CUDA {torch.version.cuda}" if torch.version.cuda else "torch has none"
    if info["cuda_unloadable"]:
        # Without a GPU this is not a problem, because a CPU-only torch may be intended.
        problem = f"there is a GPU, and {info['cuda_unloadable']}" if devices else ""
        value = f"byzccl was built with it, and it cannot be loaded; {torchs}"
        return Finding("versions", "CUDA", value, problem, BUILD_AGAIN, broken=bool(problem))
    if not info["cuda"]:
        problem = "there is a GPU, and byzccl was built without CUDA" if devices else ""
        return Finding(
            "versions", "CUDA", f"byzccl was built without; {torchs}", problem, BUILD_AGAIN
        )
    built, runtime, driver = info["cuda"], info["cuda_runtime"], info["cuda_driver"]
    knows = f"driver for up to {_text(driver)}" if driver else "no driver"
    value = f"built with {_text(built)}, runtime {_text(runtime)}, {knows}; {torchs}"
    problem = remedy = ""
    if runtime // 1000 != built // 1000:
        problem = f"byzccl was built with CUDA {_text(built)}, and runtime {_text(runtime)} runs"
        remedy = "build byzccl again with the CUDA of this torch"
    elif driver and driver // 1000 < runtime // 1000:
        problem = f"the driver is for CUDA {_text(driver)} at most, the runtime is {_text(runtime)}"
        remedy = "install a newer driver"
    return Finding("versions", "CUDA", value, problem, remedy, broken=bool(problem))


def machine(info: dict[str, Any], devices: list[Gpu]) -> Iterator[Finding]:
    """The GPUs, and whether the kernels of this build run on them."""
    built = info["cuda_architectures"]
    if not devices:
        remedy = "CUDA cannot start: check the driver and, with NVSwitch, the fabric manager"
        yield tried("devices", "GPUs", lambda: str(len(_query_gpus()) or "none"), remedy)
    for index, gpu in enumerate(devices):
        value = f"{gpu.name}, sm_{gpu.capability}, {gpu.gib:.0f} GiB"
        problem = remedy = ""
        if gpu.capability < OLDEST:
            problem = f"byzccl needs sm_{OLDEST} or later, GPU {index} is {gpu.capability}"
            remedy = "use a newer GPU, or hide this one with CUDA_VISIBLE_DEVICES"
        # The emulator's kernels run on the CPU, so they have no architecture.
        elif info["cuda"] and built != "cuda_on_cpu" and not runs_on(built, gpu.capability):
            problem = f"the kernels were built for {built}, GPU {index} is {gpu.capability}"
            remedy = f"{BUILD_AGAIN} with TORCH_CUDA_ARCH_LIST={gpu.capability / 10:.1f}"
        broken = bool(problem and info["cuda"])
        yield Finding("devices", f"GPU {index}", value, problem, remedy, broken=broken)


def check_rule(device: str) -> str:
    x = torch.tensor([[8.0, 2], [8, 5], [4, 6], [2, 4], [9, 2], [4, 2], [2, 1]])
    out = aggregate(x.to(device), "krum(f=2)").tolist()
    if out != [2, 4]:  # the first worked case of docs/rules.md
        raise RuntimeError(f"krum(f=2) gave {out}, expected [2, 4]")
    return "krum chooses what docs/rules.md says"


def _exchange() -> str:
    """Runs an all-reduce with a single rank, because NCCL rejects two ranks on the same GPU."""
    alone = Ranks(HashStore(), 0, 1, torch.device("cuda", 0), timedelta(seconds=30))
    seconds = time_mean(alone, "sharded")
    return f"NCCL: one rank reduced 1000 values in {1000 * seconds:.1f} ms"


def fused() -> Finding:
    """Reports whether all_reduce among GPUs is fused, and which tuning table decides that."""
    remedy = "set BYZCCL_FUSED to 0, 1 or a file that byzccl_all_reduce_perf --tune wrote"
    return tried("work", "fused all_reduce", _C.automatic_fused, remedy)


def work(info: dict[str, Any], devices: list[Gpu]) -> Iterator[Finding]:
    """Reports how CUDA tensors are sent, and tests an all-reduce and a rule on each GPU."""
    why = ""
    if info["cuda_unloadable"]:
        why = "refused: byzccl's CUDA cannot be loaded"
    elif not info["cuda"]:
        why = "refused: byzccl was built without CUDA"
    elif not info["nccl"]:
        why = "refused by all_reduce and robustify: byzccl was built without NCCL"
    elif not devices:
        why = "over NCCL; there is no GPU to try it"
    if info["cuda"]:
        for index in range(len(devices)):
            yield tried(
                "work", f"a rule on GPU {index}", partial(check_rule, f"cuda:{index}"), BUILD_AGAIN
            )
    if info["nccl"]:
        yield fused()
    if info["nccl"] and (order := launch_order.problem()):
        yield Finding(
            "work", "order of NCCL", ", ".join(launch_order.serial()), order, launch_order.REMEDY
        )
    if why:
        yield Finding("work", "CUDA tensors", why)
    else:
        remedy = "set NCCL_DEBUG=INFO and read what NCCL says"
        yield tried("work", "CUDA tensors", _exchange, remedy)
