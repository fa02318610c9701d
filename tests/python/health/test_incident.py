# SPDX-License-Identifier: MIT
"""A whole incident, with the script and the commands of docs/guide/operations.md."""

import json
import os
import re
import subprocess

import pytest
import torch
import torch.distributed.fsdp
from torch import nn
from torch.distributed import run as torchrun
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

import byzccl
import ranks
from pages import ROOT

STEPS, FIRST_BAD_STEP = 40, 13

ON_A_CLUSTER = f"""
import itertools, os, runpy
from torch.optim.optimizer import register_optimizer_step_post_hook
from byzccl.attack import DefectiveKernels

node = os.environ["SLURMD_NODENAME"] = os.environ["NODES"].split()[int(os.environ["RANK"])]
steps = itertools.count(1)

def wear_out(*_):
    defect.rate = 0.5 * (node == "worn" and next(steps) >= {FIRST_BAD_STEP} or node == "broken")

register_optimizer_step_post_hook(wear_out)
with DefectiveKernels(0.5 * (node == "broken"), ("mm", "addmm", "addcdiv_")) as defect:
    runpy.run_path({str(ROOT / "docs/examples/train_gpu.py")!r}, run_name="__main__")
"""


def submit(folder, nodes, flags):
    """Returns the ranks' exit code. torchrun forks them, which spares each the import of torch."""
    folder.mkdir(exist_ok=True)
    (script := folder / "job.py").write_text(ON_A_CLUSTER)
    launch = f"--nproc-per-node={len(nodes)} --master-port={ranks.free_port()} --start-method=fork"
    job = f"--cpu --steps={STEPS} --verify-every=10 --save-every=5 {flags}"

    def agent(_):
        os.environ["NODES"] = " ".join(nodes)
        try:
            torchrun.main(
                [*launch.split(), "--run-path", str(script), f"--out={folder}/run", *job.split()]
            )
        except ChildFailedError as error:
            return error.get_first_failure()[1].exitcode
        return 0

    return ranks.run(1, agent, init=False, limit=240)[0]


def arguments_of_sbatch(folder):
    guide = (ROOT / "docs/guide/operations.md").read_text()
    (lines,) = re.findall(r"^bad=.*\nsbatch .*", guide, re.M)
    command = ["bash", "-euo", "pipefail", "-c", f'sbatch() {{ echo "$@"; }}\n{lines}']
    return subprocess.check_output(command, cwd=folder, text=True).split()


def loss_of(checkpoint):
    model = nn.Sequential(nn.Linear(64, 256), nn.GELU(), nn.Linear(256, 10))
    model.load_state_dict(torch.load(checkpoint)["model"])
    x = torch.randn(4096, 64, generator=torch.Generator().manual_seed(10**6))
    return nn.functional.cross_entropy(model(x), x[:, :10].argmax(1)).item()


@pytest.mark.quick("DDP")
@pytest.mark.parametrize("flags", ["", "--fsdp"], ids=["DDP", "FSDP2"])
def test_a_job_names_rank_0_stops_and_recovers_without_it(flags, tmp_path, cli):
    healthy, run = tmp_path / "healthy/run", tmp_path / "run"
    assert submit(healthy.parent, ["new", "a", "b", "c"], flags) == 0
    assert arguments_of_sbatch(healthy.parent) == ["job.sh"]

    assert submit(tmp_path, ["worn", "a", "b", "c"], flags) == byzccl.FaultyDeviceError.exit_code
    assert arguments_of_sbatch(tmp_path) == ["--exclude=worn", "job.sh"]
    (fault,) = json.loads(cli("top", run / "run.jsonl", "--json")[1])["faults"]
    assert (fault["rank"], fault["last_clean_step"], fault["owns_shard"]) == (0, 10, bool(flags))
    assert loss_of(run / "checkpoint-10.pt") == loss_of(healthy / "checkpoint-10.pt")
    assert loss_of(run / "checkpoint-15.pt") != loss_of(healthy / "checkpoint-15.pt")

    assert submit(tmp_path, ["a", "b", "c"], flags) == 0
    recovered, expected = (loss_of(each / f"checkpoint-{STEPS}.pt") for each in (run, healthy))
    assert recovered == pytest.approx(expected, rel=0.05)
    assert recovered < loss_of(run / "checkpoint-10.pt") / 2
    now, before = json.loads(cli("report", run / "run.jsonl", "--json")[1])["answer"]
    assert re.fullmatch(
        r"All ranks last passed a check at optimizer step 30, .* UTC\..*", *now["lines"]
    )
    assert before["lines"][1:] == ["It is no longer in the job.", "The job resumed at step 10."]


def test_a_restart_on_a_faulty_host_keeps_the_clean_checkpoint(tmp_path):
    run = tmp_path / "run"
    for node in ("worn", "broken"):
        assert submit(tmp_path, [node, "a", "b"], "") == byzccl.FaultyDeviceError.exit_code
        assert byzccl.newest_clean_checkpoint(run, run / "run.jsonl") == run / "checkpoint-10.pt"
    (run / "checkpoint-10.pt").touch()  # The checks say nothing about a newer file.
    assert byzccl.newest_clean_checkpoint(run, run / "run.jsonl") == run / "checkpoint-5.pt"
