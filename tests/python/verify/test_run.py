# SPDX-License-Identifier: MIT
"""`byzccl run` changes nothing about a script, and verifies the ranks that it starts."""

import os
import subprocess
import sys

import pytest

import byzccl
from views import entries_of, top


@pytest.fixture
def python(tmp_path):
    """Returns a function that writes code/train.py, and runs Python with these words."""
    (tmp_path / "code").mkdir()
    (tmp_path / "site").mkdir()
    path = f"{tmp_path}/site:{os.path.dirname(byzccl.__path__[0])}"
    environment = os.environ | {"PYTHONPATH": path, "TMPDIR": str(tmp_path), "OMP_NUM_THREADS": "1"}

    def run(script, words):
        (tmp_path / "code/train.py").write_text(script)
        return subprocess.run(
            [sys.executable, *words.split()], env=environment | {"GLOO_SOCKET_IFNAME": "lo"},
            cwd=tmp_path, capture_output=True, text=True, timeout=600, check=False,
        )  # fmt: skip

    return run


def checks_in(folder):
    return [(each["step"], each["passed"]) for each in entries_of(folder / "run.jsonl", "check")]


SELF_PORTRAIT = """
import atexit, sys, sitecustomize
print(__name__, __file__, sys.argv, sys.path, sys.flags, sorted(sys.modules), sitecustomize.OWN)
atexit.register(lambda: print(vars(sys.modules["__main__"]) is globals()))
raise KeyError(7)
"""


@pytest.mark.parametrize("script", ["code/train.py", "-m started"])
def test_a_script_sees_what_it_sees_under_python(python, tmp_path, script):
    (tmp_path / "site/sitecustomize.py").write_text("OWN = 1")
    (tmp_path / "started.py").write_text(SELF_PORTRAIT)
    plain = python(SELF_PORTRAIT, f"-Bb -X utf8 {script} --local_rank=0 --every -- x")
    done = python(SELF_PORTRAIT, f"-X utf8 -Bbm byzccl --local_rank=0 run {script} --every -- x")
    assert (done.returncode, done.stdout) == (1, plain.stdout) and "'torch'" not in done.stdout
    assert done.stderr.startswith(f"{plain.stderr}byzccl: nothing was verified")


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("missing.py", "there is no file missing.py"),
        ("-m missing.train", "there is no module missing.train"),
        ("--every 0 code/train.py", "every must be positive"),
        ("--log code/train.py/run.jsonl code/train.py", "File exists"),
        ("--on-fault stop code/train.py", "invalid choice"),
    ],
)
def test_a_mistake_is_refused_before_the_script_begins(python, words, error):
    done = python("print(1)", f"-m byzccl run {words}")
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)
    assert error in done.stderr


def test_a_program_runs_in_place_of_a_script(python):
    for program in sys.executable, f"env {sys.executable}":
        assert (
            python("raise SystemExit(5)", f"-m byzccl run {program} code/train.py").returncode == 5
        )


RANKS = """
import os, sys, torch, torch.distributed as dist
assert "torch._dynamo" not in sys.modules

def collate(_):
    x = torch.randn(8, 8, requires_grad=True)
    x.sum().backward()
    torch.optim.SGD([x]).step()
    return x.detach()

def train(rank, store):
    dist.init_process_group("gloo", store, rank=rank, world_size=2)
    os.chdir("code")
    torch.manual_seed(rank)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.Adam(model.parameters())
    if "resumed" in sys.argv:  # torch.distributed.checkpoint takes a step before it loads.
        model(torch.ones(8)).sum().backward()
        optimizer.step()
        for state in optimizer.state.values():
            state["step"].fill_(57)
    from byzccl.attack import DefectiveKernels
    options = dict(collate_fn=collate, num_workers=1, multiprocessing_context="fork")
    for step, x in enumerate(torch.utils.data.DataLoader(range(22), **options)):
        with DefectiveKernels(rank == 1 and step > 5 and "faulty" in sys.argv):
            model(x).square().mean().backward()
        optimizer.step()
    dist.barrier()

def main(rank, store):
    train(rank, store)
    dist.destroy_process_group()

if "RANK" in os.environ:
    main(int(os.environ["RANK"]), "env://")
elif __name__ == "__main__":
    torch.optim.SGD([torch.ones(1) + 1])
    store = f"file://{os.getcwd()}/store"
    torch.multiprocessing.start_processes(main, (store,), 2, start_method=sys.argv[1])
"""
RUN = "-m byzccl run --run-log run.jsonl --every 5 --on-fault raise code/train.py"


@pytest.mark.quick
def test_forked_ranks_are_verified_from_the_step_of_a_loaded_optimizer(python, tmp_path):
    done = python(RANKS, f"{RUN} fork resumed")
    (line,) = done.stderr.splitlines()
    assert done.returncode == 0 and "operators were verified" in line
    assert checks_in(tmp_path) == [(step, True) for step in (58, 60, 65, 70, 75)]
    assert not list(tmp_path.glob("byzccl-run-*"))


def test_spawned_ranks_end_the_job_with_the_exit_code_of_a_fault(python, tmp_path):
    done = python(RANKS, f"{RUN} spawn faulty")
    assert done.returncode == byzccl.FaultyDeviceError.exit_code, done.stderr
    assert (tmp_path / "run.jsonl").read_text().count('"start"') == 1  # The launcher adds no run.
    assert checks_in(tmp_path)[:3] == [(0, True), (5, True), (10, False)]


def test_torchrun_shows_a_fault_as_the_root_cause(python, tmp_path):
    torchrun = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
    # When the first rank has ended, torchrun sends this signal to those that are still exiting.
    signal = "import atexit, signal; atexit.register(signal.raise_signal, signal.SIGTERM)"
    done = python(signal + RANKS, f"{torchrun} {RUN} faulty")
    cause = done.stderr.partition("Root Cause")[2]
    assert "FaultyDeviceError: [faulty-device] step 1" in cause and ": rank 1 (" in cause, (
        done.stderr
    )
    assert "exitcode: 86" in done.stderr, done.stderr
    assert checks_in(tmp_path)[:3] == [(0, True), (5, True), (10, False)]


WITHOUT_TRAINING = """
import os, sys, torch.distributed as dist, torch
torch.randn(8, 8) @ torch.randn(8, 8)
assert torch.ops.byzccl.aggregate and "torch._dynamo" not in sys.modules
rank = 0 if os.fork() else 1 if os.fork() else 2
dist.init_process_group("byzccl", f"file://{os.getcwd()}/store", rank=rank, world_size=3)
dist.barrier()
dist.destroy_process_group()
"""
FAULTY_INFERENCE = """
import byzccl, torch
torch.compile(torch.sin, backend=lambda graph, _: print(byzccl._C.is_observed()) or graph)(
    x := torch.randn(8, 8)
)
with byzccl.attack.DefectiveKernels(True):
    for _ in range(20):
        x @ x
"""


def test_a_script_that_does_not_train_has_the_backend_and_is_verified(python):
    done = python(WITHOUT_TRAINING, RUN)
    assert done.returncode == 0, done.stderr
    (line,) = done.stderr.splitlines()
    assert "were verified" in line and "only the beginning" in line and "Verdicts: none" in line


def test_a_fault_before_any_training_is_reported_and_a_compilation_is_not_verified(python):
    done = python(FAULTY_INFERENCE, RUN)
    assert (done.returncode, done.stdout) == (0, "False\n"), done.stderr
    assert "aten::mm" in done.stderr and "Verdicts: rank 0" in done.stderr


WITHOUT_OPTIMIZER = """
import sys, torch
x, state = torch.ones(8, requires_grad=True), torch.get_rng_state()
for step in range(20):
    x.square().sum().backward()
    x.data -= 0.1 * x.grad
assert torch.equal(state, torch.get_rng_state())
print("the end", file=sys.stderr)
(child := torch.multiprocessing.get_context("fork").Process(target=x.sum().backward)).start()
child.join()
"""


@pytest.mark.parametrize(
    ("last", "state", "code"),
    [("1 / 0", "failed", "step-failed"), ("x.backward()", "finished", "no-steps")],
)
def test_a_job_that_ends_before_its_first_step_is_logged(last, state, code, python, tmp_path, cli):
    python(f"import torch; x = torch.ones(1, requires_grad=True); {last}", RUN)
    found = top(cli, tmp_path / "run.jsonl")
    assert (found["state"], [each["code"] for each in found["alarms"]]) == (state, [code])


def test_a_job_without_checks_is_told_why(python):
    early, end, child, last = python(WITHOUT_OPTIMIZER, RUN).stderr.splitlines()
    assert "16 backward passes" in early and "manual_steps" in early and end == "the end"
    assert "no process group" in child and "No check was completed" in last
