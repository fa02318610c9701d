# SPDX-License-Identifier: MIT
"""Runs the Python programs in docs/examples with the environment that torchrun sets."""

import gc
import io
import json
import os
import re
import runpy
import socket
import sys
from contextlib import redirect_stdout
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import ranks
from byzccl._cli.views.files import RunFiles
from byzccl._cli.views.metrics import gauges

EXAMPLES = Path(__file__).resolve().parents[3] / "docs" / "examples"
RANKS = 5


def destroy_after_the_model(destroy=dist.destroy_process_group):
    """The other order deadlocks only now and then, so the order itself is checked."""
    assert DistributedDataParallel not in map(type, gc.get_objects()), "a model outlives its group"
    destroy()


def output_of(name: str, *arguments: str, n: int = RANKS) -> str:
    """The output of rank 0; the others print nothing."""
    port = str(ranks.free_port())

    def body(rank: int) -> str:
        os.environ.update(
            RANK=str(rank), WORLD_SIZE=str(n), MASTER_ADDR="127.0.0.1", MASTER_PORT=port
        )
        sys.argv = [name, *arguments]
        in_order = patch.object(dist, "destroy_process_group", destroy_after_the_model)
        with redirect_stdout(io.StringIO()) as said, in_order:
            runpy.run_path(str(EXAMPLES / name), run_name="__main__")
        return said.getvalue()

    first, *others = ranks.run(n, body, init=False, limit=90)
    assert others == [""] * (n - 1)
    return first


def test_a_rule_of_ones_own_trains_beside_an_attacker():
    with torch.compiler.set_stance(force_backend="eager"):  # Inductor would take a minute.
        output = output_of("own_rule.py", "--steps", "30", "--data", "auto")
    mean, krum, central = map(float, re.findall(r"accuracy ([\d.]+)", output))
    assert mean < 0.2 and krum > 0.5 and central > 0.6


@pytest.mark.quick
def test_ring_prints_what_its_guide_and_the_readme_show():
    output = output_of("ring.py", n=7)
    for page in ("docs/guide/all_reduce.md", "README.md"):
        text = (EXAMPLES.parents[1] / page).read_text()
        assert output == re.search(r"\$ .*ring\.py\n([^`]+)", text)[1], page


@pytest.mark.quick
def test_ddp():
    loss, *excluded = map(float, re.findall(r"[\d.]+", output_of("ddp.py")))
    # Steps 0 and 2 to 12 of 40 are verified, and the last results reach all ranks with step 13.
    assert loss < 0.01 and excluded == [0, 0, 0, 0, 26]


@pytest.mark.quick
def test_the_training_starts_from_the_majority_and_not_from_rank_0():
    healed, accuracy = output_of("untrusted_rank_0.py", n=4).splitlines()
    assert healed == "healed ranks: [0]" and float(accuracy.split()[-1]) > 0.85


@pytest.mark.quick
def test_backend():
    assert float(output_of("backend.py").removeprefix("loss ")) < 0.01


@pytest.mark.parametrize(
    ("name", "n", "faulty"), [("fsdp.py", 5, "rank 4"), ("hsdp.py", 6, "replica 2")]
)
def test_sharded_examples_learn_and_name_the_faulty_device(name, n, faulty):
    said = output_of(name, n=n)
    found = re.fullmatch(
        rf"stopped in step \d+ with the loss ([\d.]+)\nfaulty: {faulty} \([^)]+\)\n", said
    )
    assert found and float(found[1]) < 0.01, said


def test_tensor_parallel():
    loss, *altered = map(float, re.findall(r"[\d.]+", output_of("tensor_parallel.py", n=6)))
    assert loss < 0.01 and altered == [0, 0, 20]


def test_train_gpu_reports_then_enforces_then_resumes_without_a_rank(tmp_path):
    """These are the stages of docs/guide/operations.md, on the CPU."""
    losses = []
    for n, steps, flags in [(4, 4, ["--report-only"]), (4, 8, []), (3, 12, [])]:
        arguments = "--cpu", f"--out={tmp_path}", f"--steps={steps}", *flags
        said = output_of("train_gpu.py", *arguments, n=n)
        found = re.fullmatch(rf"step {steps}: loss ([\d.]+), altered \(0(, 0){{{n - 1}}}\)\n", said)
        assert found, said
        losses.append(float(found[1]))
    assert losses[0] > losses[1] > losses[2]
    log = [json.loads(line) for line in (tmp_path / "run.jsonl").read_text().splitlines()]
    assert [entry["enforced"] for entry in log if entry["event"] == "start"] == [False, True, True]
    assert [entry["event"] for entry in log].count("step") == 12


def train_gpt(*arguments: str) -> dict[str, str]:
    """Trains with a faulty rank, and returns the lines of the summary by their labels."""
    text = EXAMPLES.parents[1] / "tests/python/support/training_text.txt"
    output = output_of(
        "train_gpt.py", f"--text={text}", "--batch=4", "--faulty-rank=2", *arguments, n=3
    )
    progress, summary = output.split("validation ")
    assert re.search(r"step (\d+)/\1,", progress)
    return dict(line.split(": ", 1) for line in summary.splitlines())


def test_train_gpt_learns_more_than_plain_ddp_beside_a_faulty_rank_and_names_it():
    plain = train_gpt("--fault=spike", "--steps=80", "--rule=none")
    robust = train_gpt("--fault=spike", "--steps=80")
    assert float(robust["loss"].split()[0]) < float(plain["loss"].split()[0]) - 0.1
    assert re.fullmatch(r"[\d.]+ ms", plain["time per step"])
    named = r"rank 2 \(\S+\) is [^;]* deviates most in blocks.1.mlp.1.weight"
    assert re.search(named, robust["suspects"])
    # The kernels are right, so the rule must limit the gradient in each of the 39 faulty steps.
    assert robust["altered steps of each rank"].split()[2] == "39"
    assert robust["faulty devices"] == "none"


def test_train_gpt_has_bad_gradients_under_fsdp_too() -> None:
    summary = train_gpt("--fault=spike", "--steps=12", "--fsdp")
    assert summary["suspects"].startswith("rank 2 ")
    assert summary["altered steps of each rank"] == "0 0 5"


@pytest.mark.quick
def test_train_gpt_names_a_fault_inside_a_kernel_in_bfloat16():
    summary = train_gpt("--fault=kernel", "--bfloat16", "--steps=24", "--verify-every=2")
    assert summary["faulty devices"].startswith("rank 2 ") and "," not in summary["faulty devices"]


@pytest.mark.parametrize("flags", [(), ("--fsdp",)], ids=["ddp", "fsdp"])
def test_train_gpt_reports_a_bad_link_in_every_step(flags: tuple[str, ...]) -> None:
    summary = train_gpt("--fault=link", "--steps=10", "--verify-every=4", *flags)
    assert int(summary["wrong sums"]) >= 4 and summary["last clean step"] == "4"
    assert summary["faulty devices"] == "none"


@pytest.mark.quick("ddp")
@pytest.mark.parametrize("flags", [(), ("--fsdp",)], ids=["ddp", "fsdp"])
def test_train_gpt_trains_on_over_a_flaky_link(flags: tuple[str, ...]) -> None:
    healthy = train_gpt("--steps=24", "--rule=none", *flags)
    flaky = train_gpt("--fault=flaky-link", "--steps=24", *flags)
    assert float(flaky["loss"].split()[0]) < float(healthy["loss"].split()[0]) + 0.05
    assert flaky["wrong sums"] == flaky["discarded sums"] != "0"


def test_train_gpt_names_a_device_whose_gradient_is_never_an_outlier():
    summary = train_gpt("--fault=device", "--steps=12", "--probe-every=4")
    assert re.fullmatch(r"rank 2 \(\S+\)", summary["faulty devices"])
    assert summary["suspects"] == "none"


def test_replay_finds_the_device_that_no_rule_sees(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert re.fullmatch(r"rank 2 \(\S+\): device, suspect: False\n", output_of("replay.py"))
    assert Path("bad_hosts").read_text() == f"{socket.gethostname()}\n"


def test_suspects_and_where_their_log_is_shown(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    said = output_of("suspects.py")
    assert re.fullmatch(r"rank 4 \(\S+\) since step \d+, ignored: True\n", said), said

    def show(_: int) -> list[list[int]]:
        from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

        sys.argv = ["show_log.py", "run.jsonl", "runs"]
        runpy.run_path(str(EXAMPLES / "show_log.py"), run_name="__main__")
        events = EventAccumulator("runs").Reload()
        assert "suspects/text_summary" in events.Tags()["tensors"]
        return [
            [event.step for event in events.Scalars(f"times_farther/rank_{rank}")]
            for rank in (0, 4)
        ]

    (steps,) = ranks.run(1, show, init=False)  # A fork keeps its threads out of pytest.
    assert steps == [list(range(30)), [0, 1, 2]]  # Rank 4 is ignored after step 2.
    view = RunFiles(Path("run.jsonl")).view()
    values = {each.name: [x.value for x in each.samples] for each in gauges(view)}
    assert values["byzccl_left_out"] == [1] and values["byzccl_faulty_devices"] == [0]
    assert len(values["byzccl_times_farther"]) == RANKS
