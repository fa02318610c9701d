# SPDX-License-Identifier: MIT
"""`python -m byzccl rules` and `doctor`."""

import contextlib
import io
import json
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import torch

import byzccl
from byzccl import __main__
from byzccl._distributed import launch_order
from byzccl._doctor import cuda, doctor
from ranks import run


def test_rules_fit_a_terminal(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("sys.argv", ["byzccl", "rules"])
    assert __main__.main() == 0
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 80
    for info in (*byzccl.rules(), *byzccl.steps()):
        assert any(line.startswith(info.name) for line in lines), info.name


def test_a_reader_that_has_seen_enough_gets_no_traceback():
    read, write = os.pipe()
    os.close(read)
    package = Path(byzccl.__file__).parents[1]
    with os.fdopen(write, "wb") as pipe:
        done = subprocess.run(
            [sys.executable, "-m", "byzccl", "rules"],
            env=os.environ | {"PYTHONPATH": str(package)},
            stdout=pipe,
            stderr=subprocess.PIPE,
            text=True,
            timeout=120,
        )
    assert (done.returncode, done.stderr) == (1, "")


def by_itself(body) -> None:
    """Runs `body` with no settings in a new process, so that the doctor's threads end with it."""

    def rank(_):
        for name in doctor.ENVIRONMENT:
            os.environ.pop(name, None)
        body()

    run(1, rank, init=False)


def printed(as_json: bool = False) -> tuple[int, str]:
    with contextlib.redirect_stdout(io.StringIO()) as out:
        status = doctor.main(as_json)
    return status, out.getvalue()


def broken() -> list[doctor.Finding]:
    found = [finding for finding in doctor.examine() if finding.broken]
    assert all(finding.problem and finding.remedy for finding in found)
    return found


def test_doctor_finds_nothing_broken():
    def body():
        status, said = printed()
        assert status == 0
        for part in (byzccl.__version__, torch.__version__, "cpu ", "two ranks of this process"):
            assert part in said, said
        assert "Nothing is broken" in said and "BROKEN" not in said

    by_itself(body)


def test_doctor_counts_descriptors_and_times_names():
    def body():
        free = len(os.listdir("/proc/self/fd")) + 20
        resource.setrlimit(resource.RLIMIT_NOFILE, (free, free))
        found = {finding.name: finding for finding in doctor._network()}
        assert "ulimit" in found["file descriptors"].remedy
        assert "64 ranks takes 70" in found["file descriptors"].problem
        assert not found["file descriptors"].broken
        doctor.SLOW = -1.0
        slow = list(doctor._network())[-1]
        assert "TCPStore looks" in slow.problem and "/etc/hosts" in slow.remedy

    by_itself(body)


def test_doctor_names_a_wrong_setting():
    def body():
        os.environ["BYZCCL_ALGORITHM"] = "rign"
        assert [finding.name for finding in broken()] == ["all_reduce"]
        status, said = printed()
        assert status == 1 and "remedy: set it to one of sharded, ring" in said
        status, said = printed(as_json=True)
        found = json.loads(said)["findings"]
        assert status == 1 and [one["name"] for one in found if one["broken"]] == ["all_reduce"]

    by_itself(body)


def test_doctor_says_whether_gpus_reduce_by_one_kernel():
    def body():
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

    by_itself(body)


def test_the_fused_table_is_read_as_saved_or_refused(tmp_path):
    def body():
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

    by_itself(body)


def test_doctor_names_a_wrong_build():
    def body():
        real = doctor._C.build_info()
        doctor._C.build_info = lambda: {**real, "torch": "1.13.1"}
        (finding,) = broken()
        assert finding.name == "torch" and "built for torch 1.13.1" in finding.problem

    by_itself(body)


def test_doctor_says_what_fails():
    def body():
        def fail(_):
            raise RuntimeError("no such interface")

        doctor.exchange_between_two = fail
        found = broken()
        assert [finding.name for finding in found] == [
            "Gloo, sharded",
            "Gloo, ring",
            "Gloo, sketched",
        ]
        assert "no such interface" in found[0].problem and "GLOO_SOCKET" in found[0].remedy

    by_itself(body)


def test_doctor_notes_one_thread_on_many_cores():
    def body():
        doctor.os.sched_getaffinity = lambda _: set(range(8))
        notes = [finding for finding in doctor.examine() if finding.problem]
        assert [(f.name, f.broken) for f in notes] == [("threads", False)]

    by_itself(body)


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
    line, _ = cuda.versions(WITHOUT, [])
    assert "built without" in line.value and not line.problem
    line, _ = cuda.versions(WITHOUT, [H200])
    assert "built without CUDA" in line.problem and "BYZCCL_CUDA=ON" in line.remedy
    assert not line.broken
    line, _ = cuda.versions(UNLOADABLE, [])
    assert "cannot be loaded" in line.value and not line.problem
    line, _ = cuda.versions(UNLOADABLE, [H200])
    assert line.broken and "libc10_cuda.so is missing" in line.problem
    line, _ = cuda.versions(WITH, [H200])
    assert "built with 13.0, runtime 13.1, driver for up to 13.2" in line.value
    assert not line.problem
    line, _ = cuda.versions({**WITH, "cuda_driver": 0}, [])
    assert "no driver" in line.value and not line.problem
    line, _ = cuda.versions({**WITH, "cuda_driver": 12080}, [])
    assert line.broken and "driver is for CUDA 12.8" in line.problem
    line, _ = cuda.versions({**WITH, "cuda": 12080}, [H200])
    assert line.broken and "built with CUDA 12.8" in line.problem


def test_doctor_names_a_gpu_that_the_kernels_were_not_built_for():
    (line,) = cuda.machine(WITH, [H200])
    assert line.value == "NVIDIA H200, sm_90, 140 GiB" and not line.problem
    old = cuda.Gpu("Tesla V100", 70, 32)
    first, second = cuda.machine(WITH, [H200, old])
    assert not first.problem and second.broken
    assert "newer GPU" in second.remedy and "sm_80 or later, GPU 1 is 70" in second.problem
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


def test_doctor_says_how_cuda_tensors_travel():
    def body():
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

    by_itself(body)


def test_doctor_tries_a_rule_on_each_gpu():
    def body():
        devices = cuda.gpus()
        info = doctor._C.build_info() if devices else {**WITH, "nccl": 0}
        *others, exchange = cuda.work(info, devices or [H200])
        rules = [line for line in others if line.name.startswith("a rule")]
        assert all(line.broken == (not devices) for line in rules)
        assert len(rules) == max(1, len(devices)) or not info["cuda"]
        assert not exchange.broken, exchange

    by_itself(body)


def test_the_commands_do_not_load_the_compiler_of_torch():
    program = "import sys, byzccl.lab.commands; print('torch._dynamo' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False\n"
