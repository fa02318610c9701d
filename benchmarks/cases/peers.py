# SPDX-License-Identifier: MIT
"""Times byzccl and other libraries on the same vectors, one after the other."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.metadata import version

import torch

import byzccl
from benchmarks.cases.peer_rules import byzfl_rules, byzpy_rules, torch_rules
from benchmarks.harness.results import ROOT, Context, Row
from benchmarks.harness.turns import take_turns

PACKAGES = ("byzfl==0.0.11", "byzpy==0.1.4", "scipy==1.17.1", "cloudpickle==3.1.2")
FOLDER = ROOT / "build" / "peers"


def install() -> None:
    """Makes the peers importable from a folder of their own, so the environment is not modified."""
    if not all((FOLDER / f"{name.replace('==', '-')}.dist-info").exists() for name in PACKAGES):
        # The peers require an older torch, hence --no-deps. The caller reports a missing peer.
        options = ["--quiet", "--disable-pip-version-check", "--no-deps", "--upgrade"]
        subprocess.run([sys.executable, "-m", "pip", "install", *options, "-t", FOLDER, *PACKAGES])
    sys.path.insert(0, str(FOLDER))
    importlib.invalidate_caches()


def best_of(call: Callable[[], object], turns: int, seconds: float) -> Row:
    """Returns the best time of a call, including its CUDA work."""

    def completed() -> None:
        call()
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()

    times = take_turns({"call": completed}, turns, seconds, least=1)["call"]["real_time"]
    return {"real_time": times.min(), "iterations": times.size}


def name_of(rule: str) -> str:
    return rule.split("+")[-1].split("(")[0]


def peers(
    vectors: int, elements: int, device: str, rules: Sequence[str], seconds: float
) -> Iterator[Row]:
    """A row has the time of a peer, and `ratio` is that time as a multiple of byzccl's."""
    install()
    torch.set_num_threads(len(os.sched_getaffinity(0)))
    generator = torch.Generator(device).manual_seed(0)
    x = torch.randn(vectors, elements, device=device, generator=generator)
    x[7::8] += 3  # The benchmark of the kernels shifts the same vectors.
    sizes = vectors, elements, (vectors - 3) // 4
    found, versions = [*torch_rules(*sizes)], [f"torch {version('torch')}"]
    for name, rules_of in (("byzfl", byzfl_rules), ("byzpy", byzpy_rules)):
        try:
            found += rules_of(*sizes)
            versions.append(f"{name} {version(name)}")
        except Exception as error:  # not installed, or made for another torch, numpy or Python
            yield {"variant": name, "skipped": True, "skip_message": str(error)}
    device_name = torch.cuda.get_device_name() if x.is_cuda else "cpu"
    yield Context(versions=", ".join(versions), device=device_name, threads=torch.get_num_threads())
    wanted = [peer for peer in found if "all" in rules or name_of(peer.rule) in rules]
    if not wanted:
        raise SystemExit(f"no peer has a rule with one of the names {', '.join(rules)}")
    # smea takes minutes. It comes last, so that an interrupted run has all other results.
    for peer in sorted(wanted, key=lambda peer: name_of(peer.rule) == "smea"):
        row = {"variant": f"{peer.rule}, {peer.peer} {peer.name}"}
        row |= {"rule": peer.rule, "peer": peer.peer, "function": peer.name, "part": peer.part}
        own = 0 if name_of(peer.rule) == "monna" else None
        ours = best_of(partial(byzccl.aggregate, x, peer.rule, own=own), 50, seconds / 4)
        try:
            row |= best_of(partial(peer.call, x), 10, seconds)
        except Exception as error:  # A peer may fail in any way in an untested setting.
            yield row | {"skipped": True, "skip_message": str(error)}
            continue
        ratio = row["real_time"] / ours["real_time"]
        yield row | {"byzccl_time": ours["real_time"], "ratio": ratio}
