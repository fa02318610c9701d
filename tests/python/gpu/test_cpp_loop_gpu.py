# SPDX-License-Identifier: MIT
"""C++ loops with CUDA tensors: the examples, CUDA graphs, and a sample of the scenarios."""

import json
import os
import subprocess

import pytest
import scenario_player
from cpp_loop import (
    GPT,
    LOOP,
    NEEDS_GPT,
    NEEDS_LOOP,
    TEXT,
    accuracy_in,
    loss_in,
    run_loop,
    torchrun,
)
from scenario import RANKS
from scenario_results import LIMIT, NEEDS_CPP_PLAYER, check_outcomes, play_in_cpp
from scenario_table import TABLE

from gpu import EMULATED, NEEDS_NCCL, on_gpus

pytestmark = NEEDS_NCCL

REPLAYED_LOOP = LOOP.parents[1] / "tests/replayed_loop"
SAMPLE = [
    "against-faults",
    "defaults-in-bfloat16",
    "loss-scale",
    "frozen-layer",
    "nan-batch-on-two-ranks",
    "nan-sample-in-batch-norm",
    "attacker-in-the-ring",
    "flipped-state",
    "ruined-and-resumed",
]


def variables():
    """Returns those with which a C++ program gets a GPU for each rank, or the emulated ones."""
    if not EMULATED:
        return {"BYZCCL_SHARE_GPUS": "1"}
    return {"LD_PRELOAD": f"{os.environ['LD_PRELOAD']}:{os.environ['TORCH_ON_CPU_WITHOUT_PYTHON']}"}


def launcher():
    return [*torchrun(3), "env", *(f"{name}={value}" for name, value in variables().items())]


@NEEDS_LOOP
def test_the_loop_learns_beside_a_bad_rank():
    output = run_loop(launcher(), "--steps=20")
    assert "on cuda:0 with plans, altered steps by rank: [0, 0, 20]" in output
    assert accuracy_in(output) > 0.5


@NEEDS_GPT
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_the_gpt_learns_in_16_bits(dtype):
    output = run_loop(launcher(), TEXT, f"--dtype={dtype}", "--steps=6", program=GPT)
    assert "on cuda:0" in output and "byzccl:" not in output, output
    assert loss_in(output) < 4.6  # A uniform guess has 5.5.


@pytest.mark.skipif(
    not REPLAYED_LOOP.exists() and os.environ.get("CI") != "true",
    reason="needs the CMake target replayed_loop",
)
def test_a_graph_replays_the_steps_of_a_loop(tmp_path):
    path = tmp_path / "results.json"  # With NCCL_DEBUG, NCCL writes to stdout too.
    subprocess.run([*launcher(), REPLAYED_LOOP, path], check=True, timeout=LIMIT)
    results = json.loads(path.read_text())
    assert results["healthy"] == {"is_equal": True, "codes": ["replays-unseen"]}
    assert results["bfloat16"] == results["healthy"]  # So autocast and clipping wait for no device.
    assert results["beside"] == {"non_finite_updates": 3, "is_finite": True}
    lost = results["lost"]
    assert "updates-lost" in lost["codes"]
    assert 0 < lost["clean_before"] <= lost["clean"] <= lost["first_lost"]


@pytest.fixture(scope="module", params=["python", pytest.param("cpp", marks=NEEDS_CPP_PLAYER)])
def folder(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    scenarios = [TABLE[name] for name in SAMPLE]
    if request.param == "python":
        on_gpus(RANKS, lambda _: scenario_player.play(scenarios, folder, "cuda"), limit=LIMIT)
    else:
        play_in_cpp(scenarios, folder, "cuda", variables())
    return folder


def test_scenarios_have_their_outcomes(folder):
    """The host does not wait for a GPU, so it learns of a fault a little later."""
    for name in SAMPLE:
        check_outcomes(TABLE[name], folder, lag=3)
