# SPDX-License-Identifier: MIT
"""`python -m byzccl rules` and `doctor`."""

import contextlib
import io
import json
import os
import re
import resource
import subprocess
import sys
import tempfile

import pytest
import torch

import byzccl
from byzccl._cli.doctor import cuda, doctor
from byzccl._collectives import launch_order
from ranks import on_ranks


def test_rules_are_listed_with_their_bounds_and_fit_a_terminal(cli, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    code, text, _ = cli("rules")
    assert code == 0 and max(map(len, text.splitlines())) <= 80
    assert all(f"\n{step.name}" in text for step in byzccl.steps())
    for rule in byzccl.rules():
        least, *more = rule.bound.split(" and ")
        assert re.search(rf"^{rule.name}\b.*{re.escape(least)}", text, re.MULTILINE)
        assert all(f"needs {bound} too" in " ".join(text.split()) for bound in more)


PROGRAM = """
import runpy, sys, byzccl
try:
    runpy.run_module("byzccl", run_name="__main__")
finally:
    assert not {"matplotlib", "rich", "sklearn"} & {*sys.modules}
    import byzccl.lab.commands
    assert "torch._dynamo" not in sys.modules
"""


def test_commands_load_no_slow_module_and_a_closed_pipe_causes_no_traceback():
    read, write = os.pipe()
    os.close(read)
    with os.fdopen(write, "wb") as pipe:
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, "rules"],
            stdout=pipe,
            stderr=subprocess.PIPE,
            text=True,
            timeout=120,
        )
    assert (done.returncode, done.stderr) == (1, "")


@pytest.fixture(autouse=True)
def no_settings(monkeypatch):
    for name in doctor.ENVIRONMENT:
        monkeypatch.delenv(name, raising=False)


in_a_fork = on_ranks(1, init=False)
"""The doctor's threads, and a test's changes to it, end with the process."""


def printed(as_json: bool = False) -> tuple[int, str]:
    with contextlib.redirect_stdout(io.StringIO()) as out:
        status = doctor.main(as_json)
    return status, out.getvalue()


def broken() -> list[doctor.Finding]:
    found = [finding for finding in doctor.examine() if finding.broken]
    assert all(finding.problem and finding.remedy for finding in found)
    return found


@pytest.mark.quick
@in_a_fork
def test_doctor_finds_nothing_broken():
    status, said = printed()
    assert status == 0
    for part in (byzccl.__version__, torch.__version__, "cpu ", "two ranks of this process"):
        assert part in said, said
    assert "Nothing is broken" in said and "BROKEN" not in said


@in_a_fork
def test_doctor_counts_descriptors_and_times_names():
    free = len(os.listdir("/proc/self/fd")) + 100
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, free))
    (found,) = doctor._descriptors()
    assert "ulimit" in found.remedy and "64 ranks takes 70" in found.problem
    assert "up to 140 with probes" in found.problem
    assert not found.broken
    doctor.SLOW = -1.0
    (slow,) = doctor._names()
    assert "TCPStore looks" in slow.problem and "/etc/hosts" in slow.remedy


@in_a_fork
def test_doctor_names_a_wrong_setting():
    os.environ["BYZCCL_ALGORITHM"] = "rign"
    assert [finding.name for finding in broken()] == ["all_reduce"]
    status, said = printed()
    assert status == 1 and "remedy: set it to one of sharded, ring" in said
    status, said = printed(as_json=True)
    found = json.loads(said)["findings"]
    assert status == 1 and [one["name"] for one in found if one["broken"]] == ["all_reduce"]


@in_a_fork
def test_doctor_says_whether_gpus_reduce_by_one_kernel():
    assert cuda.fused().value == "one kernel on each GPU where it can be"
    os.environ["BYZCCL_FUSED"] = "0"
    assert cuda.fused().value == "not used: BYZCCL_FUSED is 0"
    os.environ["BYZCCL_FUSED"] = "yes"
    assert cuda.fused().broken
    with tempfile.NamedTemporaryFile("w") as table:
        os.environ["BYZCCL_FUSED"] = table.name
        print("8 sharded 0 kernel\n2 sharded 0 messages", file=table, flush=True)
        assert f"as {table.name} says for 2, 8 ranks" in cuda.fused().value
        print("8 sharded 0 kernel", file=table, flush=True)
        assert f"{table.name}, line 3: bytes must ascend" in cuda.fused().problem


@in_a_fork
def test_the_fused_table_is_read_as_saved_or_refused(tmp_path):
    os.environ["HOME"] = str(tmp_path)
    os.environ["BYZCCL_FUSED"] = "~/paths.txt"
    table = tmp_path / "paths.txt"
    table.write_bytes("# paths\r8 ring 0 kernel\r\n2 ring 0 kernel".encode("utf-8-sig"))
    assert "says for 2, 8 ranks" in cuda.fused().value
    for content, cause in (
        (b"\n", "is empty"),
        ("8 ring 0 kernel".encode("utf-16"), "is not UTF-8"),
        (b"#" * (2 << 20), "is too large"),
    ):
        table.write_bytes(content)
        assert cause in cuda.fused().problem
    os.environ["BYZCCL_FUSED"] = str(tmp_path)
    assert "cannot be read" in cuda.fused().problem


@in_a_fork
def test_doctor_names_a_wrong_build():
    real = doctor._C.build_info()
    doctor._C.build_info = lambda: {**real, "torch": "1.13.1"}
    (finding,) = broken()
    assert finding.name == "torch" and "built for torch 1.13.1" in finding.problem


@in_a_fork
def test_doctor_says_what_fails():
    def fail(ranks, algorithm):
        raise RuntimeError("no such interface")

    doctor.time_mean = fail
    found = broken()
    assert [finding.name for finding in found] == [
        "Gloo, sharded",
        "Gloo, ring",
        "Gloo, sketched",
    ]
    assert "no such interface" in found[0].problem and "GLOO_SOCKET" in found[0].remedy


@in_a_fork
def test_doctor_notes_one_thread_on_many_cores():
    doctor.os.sched_getaffinity = lambda _: set(range(8))
    notes = [finding for finding in doctor.examine() if finding.problem]
    assert [(f.name, f.broken) for f in notes] == [("threads", False)]


H200 = cuda.Gpu("NVIDIA H200", 90, 139.8)
WITHOUT = {
    "cuda": 0,
    "cuda_runtime": 0,
    "cuda_driver": 0,
    "cuda_architectures": "",
    "nccl": 0,
    "nccl_runtime": 0,
    "cuda_unloadable": "",
}
WITH = {
    "cuda": 13000,
    "cuda_runtime": 13010,
    "cuda_driver": 13020,
    "cuda_architectures": "80,90",
    "nccl": 22809,
    "nccl_runtime": 22907,
    "cuda_unloadable": "",
}
# A CUDA build with a CPU-only torch.
UNLOADABLE = {**WITHOUT, "cuda_unloadable": "libc10_cuda.so is missing"}


def test_doctor_tells_builds_and_drivers_apart():
    line = cuda.cuda_version(WITHOUT, [])
    assert "built without" in line.value and not line.problem
    line = cuda.cuda_version(WITHOUT, [H200])
    assert "built without CUDA" in line.problem and "BYZCCL_CUDA=ON" in line.remedy
    assert not line.broken
    line = cuda.cuda_version(UNLOADABLE, [])
    assert "cannot be loaded" in line.value and not line.problem
    line = cuda.cuda_version(UNLOADABLE, [H200])
    assert line.broken and "libc10_cuda.so is missing" in line.problem
    line = cuda.cuda_version(WITH, [H200])
    assert "built with 13.0, runtime 13.1, driver for up to 13.2" in line.value
    assert not line.problem
    line = cuda.cuda_version({**WITH, "cuda_driver": 0}, [])
    assert "no driver" in line.value and not line.problem
    line = cuda.cuda_version({**WITH, "cuda_driver": 12080}, [])
    assert line.broken and "driver is for CUDA 12.8" in line.problem
    line = cuda.cuda_version({**WITH, "cuda": 12080}, [H200])
    assert line.broken and "built with CUDA 12.8" in line.problem


@pytest.mark.parametrize(("driver", "names"), [(13020, ["GPUs"]), (12080, ["CUDA", "GPUs"])])
@in_a_fork
def test_doctor_says_why_cuda_cannot_start(driver: int, names: list[str]) -> None:
    def fail(index: int) -> None:
        raise RuntimeError("Error 802: system not yet initialized")

    info = {**doctor._C.build_info(), **WITH, "cuda_driver": driver}
    doctor._C.build_info = lambda: info
    torch.cuda.device_count, torch.cuda.get_device_properties = lambda: 2, fail
    status, said = printed(as_json=True)
    found = [one for one in json.loads(said)["findings"] if one["broken"]]
    assert status == 1 and [one["name"] for one in found] == names
    assert "Error 802" in found[-1]["problem"]
    assert (found[0]["remedy"] == "install a newer driver") == ("CUDA" in names)


def test_doctor_names_a_gpu_that_the_kernels_were_not_built_for():
    (line,) = cuda.machine(WITH, [H200])
    assert line.value == "NVIDIA H200, sm_90, 140 GiB" and not line.problem
    assert list(cuda.machine({**WITH, "cuda_architectures": "cuda_on_cpu"}, [H200])) == [line]
    old = cuda.Gpu("Tesla V100", 70, 32)
    first, second = cuda.machine(WITH, [H200, old])
    assert not first.problem and second.broken
    assert "newer GPU" in second.remedy and "sm_75 or later, GPU 1 is 70" in second.problem
    (line,) = cuda.machine({**WITH, "cuda_architectures": "90"}, [cuda.Gpu("L4", 89, 22)])
    assert line.broken and "TORCH_CUDA_ARCH_LIST=8.9" in line.remedy
    for architectures, capability, fits in [
        ("90", 90, True),
        ("90", 100, True),
        ("90", 89, False),
        ("90-real", 100, False),
        ("80-real", 86, True),
        ("86-real", 80, False),
        ("80-virtual", 120, True),
        ("90a", 90, True),
        ("90a", 100, False),
        ("100f", 103, True),
        ("80-real;90-real", 90, True),
    ]:
        assert cuda.runs_on(architectures, capability) == fits, (architectures, capability)


def test_doctor_tells_versions_of_nccl_apart():
    line = cuda.nccl_version(WITHOUT, [])
    assert line.value == "byzccl was built without" and not line.problem
    line = cuda.nccl_version(WITHOUT, [H200])
    assert "without NCCL" in line.problem and "BYZCCL_NCCL=ON" in line.remedy
    line = cuda.nccl_version(UNLOADABLE, [])
    assert "cannot be loaded" in line.value and not line.problem
    line = cuda.nccl_version(WITH, [H200])
    assert line.value == "built with 2.28.9, 2.29.7 is loaded" and not line.problem
    line = cuda.nccl_version({**WITH, "nccl_runtime": 22703}, [H200])
    assert "NCCL 2.27.3 is loaded, older" in line.problem


@pytest.mark.parametrize("name", launch_order.SETTINGS)
def test_a_gpu_that_keeps_to_the_order_of_enqueuing_is_reported(monkeypatch, name):
    for other in launch_order.SETTINGS:
        monkeypatch.delenv(other, raising=False)

    def order() -> list[doctor.Finding]:
        lines = cuda.work({**WITH, "cuda": 0}, [])
        return [line for line in lines if line.name == "order of NCCL"]

    assert order() == []
    monkeypatch.setenv(name, "8")
    assert order() == [] and launch_order.problem() == ""
    monkeypatch.setenv(name, "1")
    (line,) = order()
    assert line.value == f"{name}=1" and name in line.problem and not line.broken
    with pytest.warns(RuntimeWarning, match=f"{name}=1.*wait\\(\\) for each"):
        launch_order.warn()


@in_a_fork
def test_doctor_says_how_cuda_tensors_travel():
    for info, devices, said in [
        (WITHOUT, [H200], "built without CUDA"),
        (UNLOADABLE, [], "CUDA cannot be loaded"),
        ({**WITH, "nccl": 0}, [], "built without NCCL"),
        (WITH, [], "over NCCL; there is no GPU"),
    ]:
        *rest, line = cuda.work(info, devices)
        assert line.name == "CUDA tensors" and said in line.value
        assert not line.problem
        assert [other.name for other in rest] == ["fused all_reduce"] * bool(info["nccl"])


@in_a_fork
def test_doctor_tries_a_rule_on_each_gpu():
    devices = cuda.gpus()
    info = doctor._C.build_info() if devices else {**WITH, "nccl": 0}
    *others, exchange = cuda.work(info, devices or [H200])
    rules = [line for line in others if line.name.startswith("a rule")]
    assert all(line.broken == (not devices) for line in rules)
    assert len(rules) == max(1, len(devices)) or not info["cuda"]
    assert not exchange.broken, exchange
