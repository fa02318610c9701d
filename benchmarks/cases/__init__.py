# SPDX-License-Identifier: MIT
"""The table of cases. A case is a function that takes options by name and returns rows."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from benchmarks.scaling.kernels import KERNELS


@dataclass(frozen=True)
class Case:
    """The function has the name of the case. Its module is imported only if the case runs.

    `options` has the defaults. The function is called for every combination of the values in its
    lists, whereas it receives a tuple whole. `quick` has the values that --quick replaces.
    """

    module: str
    about: str
    options: dict[str, Any] = field(default_factory=dict)
    quick: dict[str, Any] = field(default_factory=dict)


# fmt: off
_FRAMEWORKS = [
    "ddp", "fsdp2", "hsdp", "ddp+tp", "fsdp2+tp", "zero0", "zero1", "zero2", "zero3",
    "megatron", "megatron+overlap", "megatron+shards", "torchft",
]
_CLUSTERS = ["4x1", "8x1", "4x2", "2x4"]
_MODELS = ["ResNet-50", "GPT-2", "Llama"]
_ACCURACIES = {
    "against": "with each setting of against=",
    "resist": "with Krum, Brute and Bulyan in the ring",
    "sketched": "with the history filter on sketches",
}
_SHOWN_KERNELS = (  # In a filter, "n:256" would add that size to every step.
    "^(distances|weighted_sum|columns)/.*/d:10000000/|^aggregate/krum/float32/n:16/d:10000000/"
    "|^select/([^s]|s[^m]).*:(8|64|128|256)/d"
)
_KERNEL_STEPS = [*KERNELS, "fused", "fused_ring"]
_STEP_RULES = ("mda(f=1)", "median")

CASES = {
    "kernels": Case(
        "kernels", "the CPU kernels against their roofline bound",
        {"only": _SHOWN_KERNELS, "seconds": 0.15},
        {"only": "/n:(4|16)/d:(100000|1000000)/|^(select|sketch)/",
         "seconds": 0.03},
    ),
    "peers": Case(
        "peers", "aggregate() against torch, ByzFL and ByzPy, which it installs in build/peers",
        {"vectors": 16, "elements": 1_000_000, "device": "cpu", "rules": ("all",), "seconds": 1},
        {"elements": 100_000, "rules": ("mean", "krum", "median", "trimmed_mean", "meamed"),
         "seconds": 0.3},
    ),
    "all_reduce": Case(
        "collectives", "an all-reduce against Gloo's",
        {"ranks": [4, 8], "megabytes": [1, 25, 100], "calls": 1,
         "rules": ("mean", "guarded_mean(f=1)", *_STEP_RULES), "turns": 15, "seconds": 8},
        {"ranks": 4, "megabytes": 25, "seconds": 2},
    ),
    "trace": Case(
        "trace", "the phases of one DDP step on each rank",
        {"ranks": 4, "megabytes": 25, "rules": _STEP_RULES},
    ),
    "hosts": Case(
        "steps", "a DDP step over emulated hosts against plain DDP; needs root and iproute2",
        {"cluster": _CLUSTERS, "megabits": 800, "delay_ms": 0, "megabytes": 25, "turns": 11,
         "seconds": 45},
        {"cluster": "4x1", "megabytes": 4, "turns": 3},
    ),
    "sites": Case(
        "steps", "the same over slower links with latency",
        {"cluster": "4x1", "megabits": 200, "delay_ms": 10, "megabytes": 25, "turns": 9,
         "seconds": 45},
        {"megabytes": 4, "turns": 3},
    ),
    "one_host": Case(
        "steps", "a DDP step with each recipe against plain DDP",
        {"cpu": ["busy", "idle"], "ranks": 4, "megabytes": [25, 100], "turns": 40, "seconds": 40},
        {"megabytes": 25, "turns": 3},
    ),
    "step_memory": Case(
        "steps", "the peak memory of a DDP step against plain DDP",
        {"ranks": 4, "megabytes": 100},
        {"megabytes": 25},
    ),
    "sketch_size": Case(
        "sketch_size", "the error of distances between sketches of each size",
        {"steps": (0, 30, 100, 300), "sketches": 25},
        {"steps": (0,), "sketches": 2},
    ),
    "connect": Case(
        "collectives", "creating a communicator against creating a Gloo group",
        {"ranks": 64, "turns": 5},
        {"ranks": 4},
    ),
    "node": Case(
        "collectives", "collecting from all ranks with Node against a blocking all-to-all",
        {"ranks": 4, "megabytes": 25, "turns": 40},
        {"turns": 3},
    ),
    "integrity": Case(
        "integrity", "checked and audited all-reduces against unchecked ones, and their bytes",
        {"ranks": [4, 8], "megabytes": [25, 100], "rule": ["mean", "mda(f=1)"],
         "algorithm": "sharded", "parts": 1, "turns": 20},
        {"ranks": 4, "megabytes": 25, "turns": 5},
    ),
    "host_time": Case(
        "host_time", "the host's time in a step: plain, against faults, and with verification",
        {"model": _MODELS, "ranks": 3, "turns": 8},
        {"model": "GPT-2", "turns": 1},
    ),
    "launches": Case(
        "host_time", "the launches of those steps on a GPU; needs the emulator's script `run`",
        {"model": _MODELS, "ranks": 3},
        {"model": "GPT-2"},
    ),
    "watch_time": Case(
        "host_time", "the watch's time in a healthy step of a large job",
        {"voters": [64, 256], "groups": 33, "turns": 20},
        {"turns": 3},
    ),
    "verify_cost": Case(
        "verify", "a step of a GPT under plain DDP, against faults, and with verification",
        {"ranks": 4, "width": 512, "batch": 8, "dtype": "float32", "turns": 25},
        {"width": 32, "turns": 1},
    ),
    "verify_compiled": Case(
        "verify", "the steps of verify_cost, for a GPT that Inductor has compiled",
        {"ranks": 4, "width": 512, "batch": 8, "dtype": "float32", "turns": 25},
        {"width": 32, "turns": 1},
    ),
    "verify_delay": Case(
        "verify", "the steps until verification names a device with a rare fault",
        {"passes": [10, 100], "runs": 11},
        {"passes": 1, "runs": 1},
    ),
    "large_jobs": Case(
        "large_jobs", "the start-up and the checks of thousands of ranks, against a TCPStore",
        {"ranks": [1024, 4096, 16384]},
        {"ranks": 128},
    ),
    "probe": Case(
        "probe", "the faults that probes find in a small GPT, and their verdicts on healthy ranks",
        {"ranks": 4, "runs": 20, "probes": 1000},
        {"runs": 1, "probes": 2},
    ),
    "probe_cost": Case(
        "probe", "100 steps of a small GPT with probe_every=100 against 100 without",
        {"ranks": 4, "batch": [16, 64], "turns": 7},
        {"batch": 1, "turns": 1},
    ),
    "frameworks": Case(
        "frameworks", "a sketched step against each framework's own; needs the frameworks",
        {"framework": _FRAMEWORKS, "cpu": "busy", "megabytes": 25, "turns": 40, "seconds": 10},
        {"megabytes": 4, "turns": 3},
    ),
    "systems": Case("systems", "the bytes and message rounds of each system of the lab"),
    "instructions": Case(
        "instructions", "the instructions of CUDA kernels, counted without a GPU",
        {"step": list(KERNELS), "vectors": (4, 8, 16, 32, 64), "dtype": ("float32", "bfloat16")},
        {"vectors": (4,), "dtype": ("float32",)},
    ),
    "gpt_faults": Case(
        "gpt_faults", "a small GPT's loss under each fault, with and without byzccl",
        {"ranks": 4, "steps": 600, "batch": 16, "seed": 0, "rule": ["none", "default"],
         "faults": ("all",)},
        {"steps": 8},
    ),
    "gpt_attacks": Case(
        "gpt_attacks", "that GPT's loss beside an attacker, with and without the history filter",
        {"attack": ["none", "steady", "erase", "burst", "adaptive"], "steps": 600, "seed": 0},
        {"steps": 3},
    ),
    "overview": Case(
        "overview", "at a glance: a few of those faults under DDP and FSDP2, and one attack",
        {"steps": 400, "seed": 0, "verify_every": 100},
        {"steps": 4},
    ),
    "single_faults": Case(
        "single_faults", "the trainings that survive one fault at a random place of a step",
        {"layout": ["ddp", "fsdp2", "hsdp"], "seed": 0, "places": ("all",)},
        {"layout": "fsdp2", "places": ("parameter",)},
    ),
    "healthy": Case(
        "healthy", "the altered steps of healthy models whose ranks differ in some part",
        {"ranks": 4, "wrapper": ["ddp", "fsdp2"], "steps": 200, "verify_every": 20,
         "traits": ("all",)},
        {"steps": 4},
    ),
    "outliers": Case(
        "outliers", "the trainings that rare classes, faults and corrupt batches harm",
        {"seeds": 5, "short": 0},
        {"seeds": 1, "short": 1},
    ),
    **{
        f"accuracy_{name}": Case(
            "accuracy", f"an image classifier's accuracy {about}", {"short": 0}, {"short": 1}
        )
        for name, about in _ACCURACIES.items()
    },
}

DEFAULT = [
    "kernels", "peers", "all_reduce", "trace", "hosts", "sites", "one_host", "step_memory",
    "sketch_size", "integrity", "node", "verify_cost", "verify_compiled", "verify_delay",
    "host_time", "watch_time",
]
"""The cases that run if none is named."""
# fmt: on

OPTIONS: dict[str, dict[str, Any]] = {
    "ranks": {"help": "the number of processes"},
    "megabytes": {"help": "the size of a gradient or vector", "type": float},
    "turns": {"help": "the most turns that the variants take"},
    "seconds": {"help": "the time after which no new turn begins", "type": float},
    "calls": {"help": "the consecutive calls in a turn"},
    "cpu": {"help": "whether the layers compute or sleep", "choices": ["busy", "idle"]},
    "attack": {
        "help": "what the bad rank does",
        "choices": ["none", "steady", "erase", "burst", "adaptive"],
    },
    "rule": {"help": "the rule of a setting", "type": str},
    "rules": {"help": "the rules that a setting compares", "type": str},
    "algorithm": {"help": "the algorithm of the all-reduce", "choices": ["sharded", "ring"]},
    "parts": {"help": "the parts of each vector, as under HSDP"},
    "cluster": {"help": "the hosts and the ranks of each", "choices": _CLUSTERS},
    "delay_ms": {"help": "the latency of each host's link in each direction"},
    "megabits": {"help": "the rate of each host's link, per second"},
    "framework": {"help": "the framework and its mode", "choices": _FRAMEWORKS},
    "only": {"help": "a regular expression for the names of kernel benchmarks", "type": str},
    "vectors": {"help": "the number of vectors"},
    "elements": {"help": "the length of a vector"},
    "device": {"help": "where the vectors are", "choices": ["cpu", "cuda"]},
    "dtype": {"help": "the type of the vectors", "choices": ["float32", "bfloat16"]},
    "step": {"help": "the step whose kernels are counted", "choices": _KERNEL_STEPS},
    "steps": {"help": "the training steps"},
    "batch": {"help": "the sequences of each rank in a step"},
    "model": {"help": "the model whose layers a job has", "choices": _MODELS},
    "voters": {"help": "the number of voters"},
    "groups": {"help": "the parameter groups of FSDP2"},
    "width": {"help": "the width of the model"},
    "passes": {"help": "the mean number of passes from one wrong result to the next"},
    "verify_every": {"help": "the steps between two checks; 0 for none"},
    "faults": {"help": "the faults of docs/examples/train_gpt.py", "type": str},
    "wrapper": {"help": "how the model is distributed", "choices": ["ddp", "fsdp2"]},
    "layout": {"help": "how the model is distributed", "choices": ["ddp", "fsdp2", "hsdp"]},
    "places": {"help": "the sites of benchmarks/cases/single_faults.py", "type": str},
    "traits": {"help": "the models of benchmarks/cases/healthy.py", "type": str},
    "runs": {"help": "the runs with each fault"},
    "probes": {"help": "the probes of healthy ranks"},
    "sketches": {"help": "the sketches of each size at each step"},
    "seed": {"help": "the seed of a training"},
    "seeds": {"help": "the trainings of each scenario and optimizer"},
    "short": {"help": "1 takes a few steps on synthetic data"},
}
"""The arguments of add_argument() for each option. Without a type or choices, it is an integer."""
