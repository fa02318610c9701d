# SPDX-License-Identifier: MIT
"""Runs all_reduce_perf on the emulator as nccl-tests is run: under launchers, and from scripts."""

import json
import os
import random
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress

import pytest

from installed import BUILD, ROOT, cached, run

PROGRAM = BUILD / "benchmarks" / "all_reduce_perf_on_cpu"
SMALL = ["-b", "1K", "-e", "1K", "-n", "1", "-w", "0"]
LAUNCHERS = re.compile("(LOCAL_)?(RANK|WORLD_SIZE)|(MASTER|SLURM|OMPI|PMIX?|NCCL|TORCHELASTIC)_.*")
MPIRUN = ["mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none"]
ON_LOOPBACK = {
    "OMPI_MCA_oob_tcp_if_include": "lo",
    "OMPI_MCA_btl_tcp_if_include": "lo",
    "OMPI_MCA_btl": "self,tcp",
    "OMPI_MCA_pml": "ob1",
}
needs_mpirun = pytest.mark.skipif(not shutil.which("ompi_info"), reason="it needs Open MPI")


@pytest.fixture
def start():
    """Starts a command on eight emulated GPUs, and ends it with the test."""
    started = []

    def start(*command, **variables):
        inherited = {k: v for k, v in os.environ.items() if not LAUNCHERS.fullmatch(k)}
        variables = {"CUDA_ON_CPU_DEVICES": 8} | ON_LOOPBACK | variables
        process = subprocess.Popen(
            [str(word) for word in command],
            cwd=ROOT,
            env=inherited | {name: str(value) for name, value in variables.items()},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        process.terminate()  # A launcher then ends its ranks.
        with suppress(subprocess.TimeoutExpired):
            process.wait(10)
        process.kill()
        process.wait()
        process.stdout.close()


def output(process, status=0):
    said = process.communicate(timeout=120)[0]
    assert process.returncode == status, said
    return said


def rows(said):
    return [line.split() for line in said.splitlines() if re.match(r" +\d+ +\d+ ", line)]


def assert_one_table(said, ranks):
    assert re.findall(r"^# (\d+) ranks on", said, re.MULTILINE) == [str(ranks)], said
    assert {row[8] for row in rows(said)} == {"0"}, said
    assert said.count("# Out of bounds values : 0 OK") == 1, said


def free_port():
    """Returns the first of three free ports, below those that Linux assigns by itself."""
    while True:
        port = random.randrange(20_000, 29_000)
        with suppress(OSError), ExitStack() as stack:
            for offset in range(3):
                stack.enter_context(socket.create_server(("127.0.0.1", port + offset)))
            return port


def by_hand(rank, size, port):
    return {"RANK": rank, "WORLD_SIZE": size, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}


def medium():
    """Returns how processes meet under mpirun in this build."""
    return "TCP" if cached("BYZCCL_MPI") == "OFF" or not cached("MPI_CXX_LIB_NAMES") else "MPI"


@needs_mpirun
def test_the_guides_command_prints_one_table_for_seven_processes(start):
    guide = (ROOT / "docs/guide/all_reduce.md").read_text()
    [command] = re.findall(r"^mpirun .*(-np 7 \S+_on_cpu .*)", guide, re.MULTILINE)
    said = output(start(*MPIRUN, *shlex.split(command), MASTER_PORT=free_port()))
    assert_one_table(said, 7)
    assert f"# 7 processes on 1 host met over {medium()}" in said and "bulyan(f=1)" in said
    assert re.findall(r" device +(\d)", said) == list("0123456")


@needs_mpirun
def test_mpirun_needs_no_mpi_and_each_process_may_have_several_gpus(start):
    command = [*MPIRUN, "-np", 2, PROGRAM, *SMALL, "-g", 2, "--no-mpi", "--byzantine", 1]
    said = output(start(*command, MASTER_PORT=free_port()))
    assert_one_table(said, 4)
    assert "met over TCP" in said and re.findall(r" device +(\d)", said) == list("0123")


def test_torchrun_keeps_its_port(start):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--no-python", "--nproc-per-node=3"]
    address = ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    assert_one_table(output(start(*torchrun, *address, PROGRAM, "-b1K", "-e1K", "-n1", "-w0")), 3)


def test_the_tasks_of_srun_meet_on_its_first_node_and_may_form_groups(start):
    step = {
        "SLURM_STEP_NUM_TASKS": 6,
        "SLURM_STEP_NODELIST": "127.0.0.[1-2]",
        "MASTER_PORT": free_port(),
        "NCCL_TESTS_SPLIT": "MOD 2",
    }
    command = [PROGRAM, *SMALL, "--byzantine", 1]
    tasks = [start(*command, SLURM_PROCID=k, SLURM_LOCALID=k, **step) for k in range(6)]
    said, *others = map(output, tasks)
    assert_one_table(said, 6)
    assert others == [""] * 5 and "# 2 groups of 3 ranks" in said
    assert re.findall(r"Group +(\d)", said) == list("010101")


def test_a_batch_script_runs_alone(start):
    assert_one_table(output(start(PROGRAM, *SMALL, "-g", 3, SLURM_PROCID=0, SLURM_NTASKS=8)), 3)


def test_a_process_that_cannot_meet_the_others_fails(start):
    command = [PROGRAM, *SMALL, "--timeout", 1]
    first = start(*command, **by_hand(0, 3, free_port()))
    assert "2 of 3 processes did not connect within 1 s (--timeout): 1 2" in output(first, 1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        assert "cannot meet process 0 at" in output(start(*command, **by_hand(1, 2, port)), 1)
        assert "cannot listen on port" in output(start(*command, **by_hand(0, 2, port)), 1)
    lone = start(PROGRAM, *SMALL, OMPI_COMM_WORLD_SIZE=4, OMPI_COMM_WORLD_RANK=0)
    assert "set MASTER_ADDR" in output(lone, 1)
    assert "RANK is set, but WORLD_SIZE is not" in output(start(*command, RANK=0), 2)


def test_processes_with_different_options_fail(start):
    port = free_port()
    processes = [start(PROGRAM, *SMALL, "-c", k, **by_hand(k, 2, port)) for k in range(2)]
    assert all("started with different options" in output(each, 1) for each in processes)


@pytest.mark.parametrize(
    ("lost", "fate"), [(0, signal.SIGKILL), (2, signal.SIGKILL), (2, signal.SIGSTOP)]
)
def test_a_lost_process_ends_the_job(start, lost, fate):
    port = free_port()
    limit = 10 if fate == signal.SIGSTOP else 1000
    command = [PROGRAM, *SMALL, "-N", 0, "-T", limit, "--timeout", 1000]
    processes = [start(*command, **by_hand(k, 3, port)) for k in range(3)]
    assert any(rows(line) for line in processes[0].stdout)
    victim = processes.pop(lost)
    victim.send_signal(fate)
    said = "".join(output(each, 1) for each in processes)
    victim.kill()
    assert ("timeout: " if fate == signal.SIGSTOP else f"process {lost} has ended") in said


@pytest.fixture
def sockets():
    """A folder for the emulator's sockets, whose paths must be short."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield folder


@pytest.fixture
def two_hosts():
    """Returns the commands that enter two new network namespaces, at 10.9.0.1 and 10.9.0.2."""
    if not all(map(shutil.which, ("unshare", "nsenter", "ip"))):
        pytest.skip("it needs unshare, nsenter and ip")
    with ExitStack() as stack:

        def new_host(name, *prefix):
            script = f"hostname {name} && echo ready && exec cat"
            command = [*prefix, "--net", "--uts", "sh", "-c", script]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            holder = stack.enter_context(subprocess.Popen(command, **pipes))
            if not holder.stdout.readline():
                pytest.skip("this user cannot create network namespaces")
            return holder.pid

        def enter(pid):
            return ["nsenter", f"--target={pid}", "--user", "--preserve-credentials", "-n", "-u"]

        first = new_host("first", "unshare", "--map-root-user")
        second = new_host("second", *enter(first), "unshare")
        cable = f"ip link add eth0 type veth peer name eth0 netns {second}"
        if subprocess.call([*enter(first), *cable.split()]) != 0:
            pytest.skip("this kernel has no veth devices")
        for number, pid in enumerate((first, second), 1):
            script = f"ip address add 10.9.0.{number}/24 dev eth0"
            script += " && ip link set eth0 up && ip link set lo up"
            subprocess.check_call([*enter(pid), "sh", "-c", script])
        yield enter(first), enter(second)


def test_processes_on_two_hosts_meet_at_master_addr(two_hosts, sockets, start):
    job = {"WORLD_SIZE": 4, "MASTER_ADDR": "10.9.0.1", "TORCH_ON_CPU_SOCKETS": sockets}
    command = [PROGRAM, *SMALL, "--byzantine", 1]
    processes = [start(*two_hosts[k % 2], *command, RANK=k, **job) for k in range(4)]
    said, *_ = map(output, processes)
    assert_one_table(said, 4)
    assert "# 4 processes on 2 hosts met over TCP" in said
    places = [("first", "0"), ("second", "0"), ("first", "1"), ("second", "1")]
    assert re.findall(r" on +(\w+) device +(\d)", said) == places


@needs_mpirun
def test_mpirun_spans_two_hosts(two_hosts, sockets, start, tmp_path):
    agent = tmp_path / "agent"  # It takes the place of ssh.
    enter = [word for word in two_hosts[1] if word != "--user"]
    agent.write_text(f'#!/bin/sh\nshift\nexec {shlex.join(enter)} sh -c "$*"\n')
    agent.chmod(0o755)
    hosts = ["--mca", "plm_rsh_agent", agent, "--host", "10.9.0.1:2,10.9.0.2:2", "-np", 4]
    command = [*two_hosts[0], *MPIRUN, *hosts, PROGRAM, *SMALL, "--byzantine", 1]
    network = {f"OMPI_MCA_{part}_tcp_if_include": "eth0" for part in ("oob", "btl")}
    said = output(start(*command, MASTER_ADDR="10.9.0.1", TORCH_ON_CPU_SOCKETS=sockets, **network))
    assert_one_table(said, 4)
    assert f"# 4 processes on 2 hosts met over {medium()}" in said


def test_the_released_columns_and_json_stay(start, tmp_path):
    file = tmp_path / "figures.json"
    said = output(start(PROGRAM, *SMALL, "-g", 3, "-c", 50, "--json", file))
    names = "# size count type rule | time algbw busbw #wrong | sum: time algbw busbw | ratio"
    assert said.splitlines()[2].split() == names.split()
    [row] = rows(said)
    assert row[:5] == ["1024", "256", "float32", "mda(f=0)", "|"] and len(row) == 15
    [figure] = json.loads(file.read_text())["figures"]
    keys = "step rule n d dtype bytes algorithm gpus nvls seconds sum_seconds ratio wrong"
    assert set(keys.split()) < set(figure) and figure["checks"] == 50
    [summary] = [line.split() for line in said.splitlines() if "bandwidth" in line]
    assert summary[:5] == ["#", "Avg", "bus", "bandwidth", ":"] and len(summary) == 6
    assert float(summary[5]) == pytest.approx(1024 / figure["seconds"] / 1e9 * 4 / 3, rel=1e-4)


@pytest.mark.parametrize("name", ["all_reduce_perf", "reduce_scatter_perf_mpi"])
def test_under_a_name_of_nccl_tests_it_has_their_formats(start, tmp_path, name):
    (tmp_path / name).symlink_to(PROGRAM)
    file = tmp_path / "results.json"
    flags = [*SMALL, "-e", "1.5k", "-i", 512, "-g", 4, "-d", "all", "-o", "sum", "-J", file]
    said = output(start(tmp_path / name, *flags, "--byzantine", 1, A_SECRET="password"))
    test, lines = name.removesuffix("_mpi"), said.splitlines()
    assert lines[:2] == [
        f"# Collective test starting: {test}",
        "# nThread 1 nGpus 4 minBytes 1024 maxBytes 1536 step: 512(bytes) warmup iters: 0 iters: 1 "
        "agg iters: 1 validation: 1 graph: 0",
    ]
    assert " with the rule " in lines[2] and lines[-1] == f"# Collective test concluded: {test}"
    names, _, *table = said.partition("in-place\n")[2].partition("# Out of")[0].splitlines()
    figures = ["time", "algbw", "busbw", "#wrong"]
    assert names.split() == ["#", "size", "count", "type", "redop", "root", *figures, *figures]
    types = ["half", "float", "double", "bfloat16"]
    assert [(row[0], row[2], row[8], row[12], len(row)) for row in map(str.split, table)] == [
        (size, dtype, "0", "0", 13) for dtype in types for size in ("1024", "1536")
    ]
    assert table[0].split()[1:5] == ["512" if "all" in name else "128", "half", "sum", "-1"]
    saved = json.loads(file.read_text())
    rates = [row[key]["bus_bw"] for row in saved["results"] for key in ("out_of_place", "in_place")]
    assert saved["average_bus_bandwidth"]["bandwidth"] == pytest.approx(sum(rates) / 16)
    assert saved["out_of_bounds"] == {"count": 0, "okay": True}
    assert "password" not in file.read_text()


@pytest.mark.parametrize("flags", ["", "-m 2 -R 1", "--reduce-scatter"])
def test_the_last_timed_call_still_has_its_attacker(start, tmp_path, flags):
    file = tmp_path / "figures.json"
    attack = ["--against", "faults", "--byzantine", 1, "--attack", "sign_flip(scale=100)"]
    output(
        start(PROGRAM, *SMALL, "-g", 4, "-w", 1, "-n", 2, *attack, *flags.split(), "--json", file)
    )
    assert [figure["outliers"] for figure in json.loads(file.read_text())["figures"]] == [1]


@pytest.mark.parametrize(
    "flags",
    [
        "-z 1 -m 2 -a 1 -p 1 -r 0 -T 200 -f 1 -c 1",
        "-z 2 -a 0 -C 1 -S 1 -y 1 -o avg",
        "-z 3 -m 2 -a 2 -u 1 -R 2 -d half",
        "-G 2 -m 2",
    ],
)
def test_the_flags_of_nccl_tests_run(start, flags):
    said = output(start(PROGRAM, *SMALL, "-g", 3, "-N", 2, *flags.split()))
    assert_one_table(said, 3)
    assert [len(row) for row in rows(said)] == [17 if "-S" in flags else 15] * 2


@pytest.mark.parametrize(
    "flags", ["-o max", "-d int8", "-r 1", "-D 1", "-I 1", "-z 1 -G 1", "-e 1M", "-b 64M", "-i 0"]
)
def test_a_refusal_names_its_flag(start, flags):
    assert f"{flags.split()[0]},--" in output(start(PROGRAM, *flags.split()), 2)


@pytest.mark.parametrize(("least", "verdict", "status"), [(0, "OK", 0), (1e6, "FAILED", 1)])
def test_a_least_bandwidth_decides_the_status(start, least, verdict, status):
    said = output(start(PROGRAM, *SMALL, "-g", 2, NCCL_TESTS_MIN_BW=least), status)
    assert re.search(rf"^# Avg bus bandwidth +: \S+ {verdict}$", said, re.MULTILINE)


def test_each_check_finds_a_damaged_result(start, tmp_path):
    # The emulator copies with memmove, and only the download of a result has this size.
    (tmp_path / "damage.cpp").write_text("""
        #include <dlfcn.h>
        extern "C" void* memmove(void* to, const void* from, unsigned long bytes) {
          static auto real = reinterpret_cast<decltype(&memmove)>(dlsym(RTLD_NEXT, "memmove"));
          real(to, from, bytes);
          if (bytes == 20004) static_cast<char*>(to)[20003] ^= 0x40;
          return to;
        }
    """)
    run(cached("CMAKE_CXX_COMPILER"), "-shared", "-fPIC", "damage.cpp", "-odamage.so", cwd=tmp_path)
    flags = [*SMALL, "-b", 20004, "-e", 20004, "-g", 3, "-c", 50]
    said = output(start(PROGRAM, *flags, LD_PRELOAD=tmp_path / "damage.so"), 1)
    assert rows(said)[0][8] == "150" and "# Out of bounds values : 150 FAILED" in said


def test_a_negative_size_is_refused(start):
    assert "-1 is not a size" in output(start(PROGRAM, "-b", -1), 105)


def test_memory_grows_with_the_ranks_and_not_with_their_square(start):
    # A child's peak includes that of its parent, so the parent must be smaller than pytest.
    measure = (
        "import resource, subprocess, sys; subprocess.check_call(sys.argv[1:]);"
        "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
    )

    def peak(mebibytes):
        size = ["-b", f"{mebibytes}M", "-e", f"{mebibytes}M"]
        flags = ["--as-threads", "-g", 8, "--rule", "mean", "--byzantine", 1]
        said = output(start(sys.executable, "-c", measure, PROGRAM, *SMALL, *size, *flags))
        assert_one_table(said, 8)
        return int(said.split()[-1]) / 1024

    # The emulator keeps the devices' memory on the host too, which is two or three copies for each.
    copies_per_rank = (peak(3) - peak(1)) / 2 / 8
    assert 0 < copies_per_rank < 6


def test_sizes_are_lowered_to_what_the_gpus_hold(start):
    process = start(PROGRAM, "-g", 2, "-b", "8G", "-e", "16G")
    assert (
        process.stdout.readline()
        == f"# Reducing maxBytes to {384 << 20} due to memory limitation\n"
    )
