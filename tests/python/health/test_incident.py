# SPDX-License-Identifier: MIT
"""A whole incident, with the script and the commands of docs/guide/operations.md."""

import io
import json
import os
import re
import shlex
import subprocess
import sys
from itertools import pairwise

import pytest
import torch
import torch.distributed.checkpoint.state_dict
import torch.distributed.fsdp
from torch import nn
from torch.distributed import run as torchrun
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

import byzccl
import ranks
from byzccl import newest_clean_checkpoint
from pages import ROOT
from views import entries_of, top

STEPS, FIRST_BAD_STEP = 40, 13
GUIDE = ROOT / "docs/guide/operations.md"

# torchrun's store looks up the name of each rank that connects. A rank that is forked meanwhile
# inherits the resolver's lock and hangs, so none connects before all are forked.
AWAIT_FORKS = """
import os, ranks

forked = f"attempt {os.environ['TORCHELASTIC_RESTART_COUNT']} has forked "
ranks.mark(forked + os.environ["RANK"])
ranks.await_events(*(forked + str(rank) for rank in range(int(os.environ["WORLD_SIZE"]))))
"""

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


WITH_TRANSIENT_FAULTS = f"""
import itertools, os, runpy, torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from byzccl.attack import DefectiveCollectives

is_struck = (os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == ("1", "0")
steps = itertools.count(1)

def strike(optimizer, *_):
    step = next(steps)
    link.rate = is_struck and step == 4
    if is_struck and step == {FIRST_BAD_STEP} and "flips" in os.environ["NODES"]:
        shard = optimizer.param_groups[0]["params"][0].detach().to_local()
        shard.numpy().view("int32")[0, 0] ^= 1 << 30

register_optimizer_step_post_hook(strike)
with DefectiveCollectives(0, "all_gather", kind="nan") as link:
    runpy.run_path({str(ROOT / "docs/examples/train_gpu.py")!r}, run_name="__main__")
"""


def submit(folder, nodes, flags, program=ON_A_CLUSTER, restarts=False):
    """Returns the ranks' exit code. torchrun forks them, which spares each the import of torch."""
    folder.mkdir(exist_ok=True)
    (script := folder / "job.py").write_text(AWAIT_FORKS + program)
    launch = f"--nproc-per-node={len(nodes)} --start-method=fork "
    job = f"--cpu --steps={STEPS} --verify-every=10 --save-every=5 --keep={STEPS} {flags}"
    environment = {"NODES": " ".join(nodes)}
    if restarts:
        command = r"export (\w+)=(\w+)\ntorchrun (.*--max-restarts \d+)"
        name, value, options = re.search(command, GUIDE.read_text()).groups()
        environment[name], launch = value, f"{launch} --local-addr=127.0.0.1 {options}"
    else:
        launch += f"--master-port={ranks.free_port()}"

    def agent(_):
        os.environ.update(environment)
        try:
            torchrun.main(
                [*launch.split(), "--run-path", str(script), f"--out={folder}/run", *job.split()]
            )
        except ChildFailedError as error:
            return error.get_first_failure()[1].exitcode
        return 0

    return ranks.run(1, agent, init=False, limit=240)[0]


def arguments_of_sbatch(folder):
    guide = GUIDE.read_text()
    (lines,) = re.findall(r"^bad=.*\nsbatch .*", guide, re.M)
    functions = f'python() {{ {shlex.quote(sys.executable)} "$@"; }}\nsbatch() {{ echo "$@"; }}'
    command = ["bash", "-euo", "pipefail", "-c", f"{functions}\n{lines}"]
    return subprocess.check_output(command, cwd=folder, text=True).split()


def state_of(checkpoint):
    if not checkpoint.is_dir():
        return torch.load(checkpoint.with_suffix(".pt"))
    dcp_to_torch_save(checkpoint, whole := io.BytesIO())
    return torch.load(io.BytesIO(whole.getvalue()))


def loss_of(checkpoint):
    model = nn.Sequential(nn.Linear(64, 256), nn.GELU(), nn.Linear(256, 10))
    model.load_state_dict(state_of(checkpoint)["model"])
    x = torch.randn(4096, 64, generator=torch.Generator().manual_seed(10**6))
    return nn.functional.cross_entropy(model(x), x[:, :10].argmax(1)).item()


@pytest.mark.quick("DDP")
@pytest.mark.parametrize("flags", ["", "--fsdp"], ids=["DDP", "FSDP2"])
def test_a_job_names_rank_0_stops_and_recovers_without_it(flags, tmp_path, cli):
    healthy, run = tmp_path / "healthy/run", tmp_path / "run"
    assert submit(healthy.parent, ["new", "a", "b", "c"], flags) == 0
    assert arguments_of_sbatch(healthy.parent) == ["job.sh"]

    policy = flags or "--on-fault=raise"  # By default, only a faulty shard owner stops the job.
    assert submit(tmp_path, ["worn", "a", "b", "c"], policy) == byzccl.FaultyDeviceError.exit_code
    assert arguments_of_sbatch(tmp_path) == ["--exclude=worn", "job.sh"]
    (fault,) = top(cli, run / "run.jsonl")["faults"]
    assert (fault["rank"], fault["last_clean_step"], fault["owns_shard"]) == (0, 10, bool(flags))
    assert loss_of(run / "checkpoint-10") == loss_of(healthy / "checkpoint-10")
    assert loss_of(run / "checkpoint-15") != loss_of(healthy / "checkpoint-15")

    assert submit(tmp_path, ["a", "b", "c"], flags) == 0
    recovered, expected = (loss_of(each / f"checkpoint-{STEPS}") for each in (run, healthy))
    assert recovered == pytest.approx(expected, rel=0.05)
    assert recovered < loss_of(run / "checkpoint-10") / 2
    now, before, *rest = json.loads(cli("report", run / "run.jsonl", "--json")[1])["answer"]
    assert re.fullmatch(
        r"All ranks last passed a check at optimizer step 30, .* UTC\..*", *now["lines"]
    )
    assert before["lines"][1:] == ["It is no longer in the job.", "The job resumed at step 10."]
    # The faulty optimizer has also changed its replica, which a shard does not have. The check
    # before the next save has repaired that, so the fault explains all alarms of that run.
    entries = entries_of(run / "run.jsonl")
    repairs = [(x["step"], x["rank"]) for x in entries if x["event"] == "damaged" and x["heals"]]
    assert rest == [] and repairs[:1] == ([] if flags else [(15, 0)])


def test_a_restart_on_a_faulty_host_keeps_the_clean_checkpoint(tmp_path):
    run = tmp_path / "run"
    for node in ("worn", "broken"):
        assert (
            submit(tmp_path, [node, "a", "b"], "--on-fault=raise")
            == byzccl.FaultyDeviceError.exit_code
        )
        assert newest_clean_checkpoint(run, run / "run.jsonl") == run / "checkpoint-10.pt"
    (run / "checkpoint-10.pt").touch()
    assert newest_clean_checkpoint(run, run / "run.jsonl") == run / "checkpoint-10.pt"
    (run / "checkpoint-10.pt").write_text("The checks say nothing about another file.")
    assert newest_clean_checkpoint(run, run / "run.jsonl") == run / "checkpoint-5.pt"


def test_an_unattended_job_survives_an_all_gather_and_restarts_after_a_flipped_bit(tmp_path):
    def trained(node):
        folder = tmp_path / node
        assert submit(folder, ["a", node, "b"], "--fsdp", WITH_TRANSIENT_FAULTS, restarts=True) == 0
        log = entries_of(folder / "run/run.jsonl")
        assert next(x["step"] for x in log if x.get("code") == "non-finite-update") == 4
        state = state_of(last := folder / f"run/checkpoint-{STEPS}")
        assert loss_of(last) < loss_of(folder / "run/checkpoint-10") / 2
        return log, [state["model"], state["optimizer"]["state"]]

    def story(log):
        return [each["event"] for each in log if each["event"] in ("start", "stopped")]

    (twin_log, expected), (log, state) = trained("sound"), trained("flips")
    assert story(twin_log) == ["start"] and story(log) == ["start", "stopped", "start"]
    steps = [each["step"] for each in log if each["event"] == "step"]
    assert [after for before, after in pairwise(steps) if after < before] == [10]
    torch.testing.assert_close(state, expected, rtol=0, atol=0)


def test_ddp_and_fsdp_resume_from_each_others_checkpoints(tmp_path):
    """The file of DDP is also what the script of release 0.6.0 has saved under FSDP2."""
    for flags in "--steps=5", "--steps=10 --fsdp", "--steps=15":
        assert submit(tmp_path, ["a", "b", "c"], flags) == 0
    names = sorted(each.name for each in (tmp_path / "run").glob("checkpoint-*"))
    assert names == ["checkpoint-10", "checkpoint-15.pt", "checkpoint-5.pt"]
    assert submit(tmp_path / "whole", ["a", "b", "c"], "--steps=15 --keep=1") == 0
    kept = sorted(each.name for each in (tmp_path / "whole/run").glob("checkpoint-*"))
    assert kept == ["checkpoint-10.pt", "checkpoint-15.pt"]  # the clean one, and the newest
    resumed, whole = (loss_of(x / "run/checkpoint-15") for x in (tmp_path, tmp_path / "whole"))
    assert resumed == pytest.approx(whole, rel=1e-3)
