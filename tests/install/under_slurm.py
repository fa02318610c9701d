# SPDX-License-Identifier: MIT
"""Runs byzccl's programs under the launchers of a real Slurm cluster, for `make slurm-test`."""

import re
import sys

import pytest

from installed import BUILD, run
from test_cmake import configure

JOB = "-N2 --ntasks-per-node=2"
OPEN_MPI = "mpirun.openmpi --allow-run-as-root --bind-to none"
MPICH = "mpiexec.mpich"
FOUR_RANKS = ["0/4 node1 2", "1/4 node1 2", "2/4 node2 2", "3/4 node2 2"]
EMULATOR = BUILD / "tests/emulators/torch_on_cpu/run"


@pytest.fixture(scope="module")
def world(prefix, tmp_path_factory):
    """A program that is built against the installed package."""
    folder = tmp_path_factory.mktemp("world")
    configure(prefix, folder)
    run("cmake", "--build", folder / "build", "--target", "world")
    return folder / "build" / "world"


@pytest.fixture
def launch(slurm, world, tmp_path):
    """Types a line with $WORLD into a terminal. Returns each process's place, and the output."""

    def launch(line, **variables):
        places = tmp_path / "places"
        variables |= {"WORLD": f"{world} {places}", "SHELL": "/bin/sh"}
        done = slurm.run("script", "--quiet", "--return", "-c", line, "/dev/null", **variables)
        assert done.returncode == 0, done.stdout
        return sorted(places.read_text().splitlines()), done.stdout

    return launch


def test_the_cluster_has_two_hosts_and_no_network(slurm):
    assert sorted(slurm.run("srun", "-N2", "hostname").stdout.split()) == ["node1", "node2"]
    links = slurm.run("ip", "-brief", "link", "show", "up").stdout.splitlines()
    assert [line.split()[0] for line in links] == ["lo"]


@pytest.mark.parametrize(
    "line",
    [
        f"srun {JOB} $WORLD",
        f"srun {JOB} --mpi=pmi2 $WORLD",
        f"srun {JOB} --pty $WORLD",
        f"srun {JOB} --pty sh -c '[ $SLURM_PROCID != 0 ] || srun --overlap $WORLD'",
        f"sbatch {JOB} --wait --output=/dev/null --wrap='{OPEN_MPI} $WORLD'",
        f"sbatch {JOB} --wait --output=/dev/null --wrap='{MPICH} $WORLD'",
        f"salloc {JOB} {OPEN_MPI} $WORLD",
    ],
)
def test_the_processes_of_two_nodes_form_one_job(launch, line):
    places, said = launch(line)
    assert places == [f"{rank} cpu" for rank in FOUR_RANKS]
    assert "use the CPU" not in said


@pytest.mark.parametrize(
    "line",
    [
        f"sbatch {JOB} --wait --output=/dev/null --wrap='$WORLD'",
        f"srun {JOB} --pty sh -c '[ $SLURM_PROCID != 0 ] || $WORLD; exit $?'",
    ],
)
def test_the_program_of_a_batch_script_or_an_interactive_shell_is_alone(launch, line):
    assert launch(line)[0] == ["0/1 node1 1 cpu"]


@pytest.mark.parametrize(
    ("binding", "visible", "devices"),
    [
        ("--gpus-per-task=1", 1, ["cuda:0"] * 4),
        ("--gpus-per-task=1 --gpu-bind=none", 2, ["cuda:0", "cuda:1"] * 2),
        ("--gpus-per-node=2 --gpu-bind=map_gpu:1,0", 1, ["cuda:0"] * 4),
        ("--gpus-per-node=1", 1, ["cpu"] * 4),
    ],
)
def test_each_task_finds_its_gpu_or_the_job_warns(launch, binding, visible, devices):
    preloaded = "sh -c 'LD_PRELOAD=$LD_PRELOAD:$TORCH_ON_CPU_WITHOUT_PYTHON exec $WORLD'"
    line = f"srun {JOB} {binding} {EMULATOR} {preloaded}"
    places, said = launch(line, CUDA_ON_CPU_DEVICES=visible)
    assert places == [f"{rank} {device}" for rank, device in zip(FOUR_RANKS, devices, strict=True)]
    warnings = said.count("all ranks use the CPU, because rank 1 has no GPU of its own")
    assert warnings == ("cpu" in devices)


@pytest.mark.parametrize("launcher", ["srun", OPEN_MPI, MPICH])
def test_the_selftest_spans_two_nodes(slurm, launcher):
    command = [*launcher.split(), sys.executable, "-m", "byzccl", "doctor", "--selftest"]
    done = slurm.run("salloc", "-N2", "--ntasks-per-node=1", *command, OMP_NUM_THREADS=1)
    assert done.returncode == 0, done.stdout
    hosts = re.findall(r"^ +rank \d +(node\d),", done.stdout, re.MULTILINE)
    assert hosts == ["node1", "node2"] and done.stdout.count("Nothing is broken") == 1
