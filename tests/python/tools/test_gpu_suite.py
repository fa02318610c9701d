# SPDX-License-Identifier: MIT
"""Tests the GPU suite with steps that fail, hang or cannot start. No test needs a GPU."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.gpu_suite import __main__ as suite
from benchmarks.gpu_suite import build, stages
from benchmarks.gpu_suite.machine import ROOT
from benchmarks.gpu_suite.record import Record


@pytest.fixture
def record(tmp_path):
    return Record(tmp_path / "suite.json", {"commit": "none"}, budget=60)


def execute(script: str, record: Record, most: float = 10) -> tuple[int | None, float, str]:
    command = ["bash", "-c", script]
    return stages.execute(command, record, record.path.with_name("log.txt"), None, most)


def test_a_step_that_is_stopped_leaves_nothing_behind(record, tmp_path):
    """The step's child processes are killed too, and its output is kept."""
    go, alive = tmp_path / "go", tmp_path / "alive"
    child = f"(until [ -e {go} ]; do sleep 0.05; done; touch {alive}) &"
    status, seconds, text = execute(f"echo one; {child} sleep 30", record, most=1)
    assert status is None and seconds < 5 and text == "one\n"
    assert "one" in (tmp_path / "log.txt").read_text()
    assert execute(f"{child} echo two", record)[0] == 0
    go.touch()
    time.sleep(0.8)
    assert not alive.exists()


def test_a_program_that_cannot_start_is_a_failed_step(record, tmp_path):
    command = [str(tmp_path / "absent")]
    found = stages.execute(command, record, tmp_path / "log.txt", None, 10)
    record.add(stages.step_of("absent", *found))
    step = json.loads(record.path.read_text())["steps"][0]
    assert step["state"] == "failed" and "No such file" in step["detail"]


def make_programs(folder: Path) -> None:
    """Creates a fake bundle of scripts: one hangs, one fails, and the others pass."""
    (folder / "bin").mkdir(parents=True)
    (folder / "COMMIT").write_text("abc\n")
    bodies = {build.ALL_REDUCE: "exit 3", "golden_bits_gpu": "sleep 60 & sleep 60"}
    for name in [*build.gpu_programs(), *build.BENCHMARKS]:
        program = folder / "bin" / name
        program.write_text(f"#!/bin/bash\n{bodies.get(name, 'exit 0')}\n")
        program.chmod(0o755)


def test_all_steps_are_taken_whatever_becomes_of_some(tmp_path, monkeypatch, capsys):
    make_programs(tmp_path / "bundle")
    out = tmp_path / "out"
    words = ["gpu_suite", "run", "--bundle", tmp_path / "bundle", "--out", out, "--budget", "3"]
    monkeypatch.setattr(sys, "argv", [str(word) for word in words])
    monkeypatch.setattr(suite, "gpu_facts", lambda: {"device": "none"})
    monkeypatch.setattr(stages, "sanitizer", lambda: None)
    assert suite.main() == 1
    steps = {step["name"]: step for step in json.loads((out / "suite.json").read_text())["steps"]}
    assert steps["golden_bits_gpu"]["detail"].startswith("time is up")
    assert steps["cuda_device_gpu"]["state"] == "passed"
    assert steps["benchmark: rules"]["state"] == "passed"
    assert steps["all_reduce, 4 ranks, ring"]["detail"].startswith("exit status 3")
    assert steps["compute-sanitizer memcheck"]["state"] == "not available here"
    assert json.loads((out / "suite.json").read_text())["machine"]["commit"] == "abc"
    assert "golden_bits_gpu" in capsys.readouterr().out.split("step ")[-1]


def test_each_gpu_has_a_rank_and_nccl_adds_with_and_without_switches(tmp_path, monkeypatch, capsys):
    """The printed table also shows each all-reduce's result next to its goal."""
    make_programs(tmp_path / "bundle")
    figure = {"step": "all_reduce", "algorithm": "fused", "nvls": False, "n": 4, "d": 16777216}
    figure |= {"dtype": "float32", "seconds": 2e-4, "ratio": 1.05, "met": True}
    figure |= {"goal": {"key": "ratio", "most": 1.1}}
    (tmp_path / "found").write_text(json.dumps({"figures": [figure]}))
    (tmp_path / "bundle" / "bin" / build.ALL_REDUCE).write_text(
        "#!/bin/bash\n"
        'echo "NVLS=$NCCL_NVLS_ENABLE: $*"\n'
        'while [[ "$1" != --json ]]; do shift; done\n'
        f'cp {tmp_path / "found"} "$2"\n'
    )
    words = ["gpu_suite", "run", "--bundle", tmp_path / "bundle", "--out", tmp_path / "out"]
    monkeypatch.setattr(sys, "argv", [str(word) for word in [*words, "--only", "all_reduce"]])
    monkeypatch.setattr(suite, "gpu_facts", lambda: {"device": "none", "gpus": "4"})
    assert suite.main() == 0
    log = (tmp_path / "out" / "log.txt").read_text()
    for algorithm in ("ring", "sharded", "fused"):
        assert f"NVLS=: -g 4 --algorithm {algorithm} " in log
        assert f"NVLS=0: -g 4 --algorithm {algorithm} " in log
    assert len(json.loads((tmp_path / "out" / "gpu_all_reduce.json").read_text())) == 6
    line = next(line for line in capsys.readouterr().out.splitlines() if "1.05 x" in line)
    assert line.startswith("all_reduce fused ") and "<= 1.10 x  met" in line


def steps_of(out: Path) -> list[dict[str, str]]:
    return json.loads((out / "suite.json").read_text())["steps"]


def test_what_tells_most_comes_first(tmp_path, monkeypatch):
    """The order is tests, two sanitizer tools, NCCL with 1 and 2 ranks, figures, long runs."""
    make_programs(tmp_path / "bundle")
    bundle, out = tmp_path / "bundle", tmp_path / "out"
    (bundle / "bin" / "golden_bits_gpu").write_text("#!/bin/bash\n")
    words = ["gpu_suite", "run", "--bundle", bundle, "--out", out]
    monkeypatch.setattr(sys, "argv", [str(word) for word in words])
    monkeypatch.setattr(suite, "gpu_facts", lambda: {"device": "none"})
    monkeypatch.setattr(stages, "sanitizer", lambda: None)
    suite.main()
    names = [step["name"] for step in steps_of(out)]
    programs = build.gpu_programs()
    assert sorted(names[: len(programs)]) == sorted(programs)
    later = names[len(programs) :]
    assert later[:5] == [
        "compute-sanitizer memcheck",
        "compute-sanitizer racecheck",
        "contact with NCCL, ranks: 1",
        "contact with NCCL, ranks: 2",
        "benchmark: first figures",
    ]
    assert later[5] == "benchmark: kernels" and later[-1] == "compute-sanitizer synccheck"
    ran = [stage for stage in suite.STAGES if stage not in suite.OF_TORCH]
    assert list(dict.fromkeys(step["stage"] for step in steps_of(out))) == ran
    for stage in ran:
        found = json.loads((out / f"stage_{stage}.json").read_text())
        assert found["steps"] and {step["stage"] for step in found["steps"]} == {stage}
    log = (out / "log.txt").read_text()
    first = log[log.index("-g 1 ") : log.index("-g 2 ")]
    assert "--algorithm sharded" in first and "--timeout 20" in first
    assert "--n 4,16,32" in log and log.index("--n 4,16,32") < log.index("--algorithm ring")


def test_a_stage_builds_what_it_needs_and_no_more(tmp_path, monkeypatch):
    """The first stage does not wait for the programs of later stages to build."""
    asked: list[object] = []
    monkeypatch.setattr(build, "configure", lambda *_, **__: asked.append("configure"))
    monkeypatch.setattr(build, "build", lambda targets: asked.append(targets))
    for name in ("correctness", "sanitize", "contact", "first_figures", "python_tests"):
        monkeypatch.setattr(stages, name, lambda *_, name=name: asked.append(name))
    words = ["gpu_suite", "run", "--out", str(tmp_path), "--only"]
    monkeypatch.setattr(sys, "argv", [*words, "python,first,contact,sanitizer,tests"])
    monkeypatch.setattr(suite, "gpu_facts", lambda: {"device": "none"})
    assert suite.main() == 0
    assert asked == [
        "configure",
        build.gpu_programs(),
        "correctness",
        "sanitize",
        [build.ALL_REDUCE],
        "contact",
        [build.BENCHMARK],
        "first_figures",
        ["byzccl_python"],
        "python_tests",
    ]


def test_python_goes_from_one_rank_to_many(record, tmp_path, monkeypatch):
    ran: list[str] = []
    monkeypatch.setattr(
        stages,
        "execute",
        lambda command, *_: (ran.append(" ".join(command)), (0, 1.0, "1 passed"))[1],
    )
    stages.python_tests(record, tmp_path / "log.txt")
    assert [step.name for step in record.steps] == [
        "Python: aggregate",
        "Python: collectives of one rank",
        "Python: collectives",
        "Python: ddp",
        "Python: fsdp",
        "Python: graphs",
        "Python: lost ranks",
    ]
    assert "test_bits_are_those_of_aggregate[1]" in ran[1] and "--deselect" in ran[2]


def test_a_stage_ends_in_its_time(record):
    record.enter("first", 1.0)
    assert execute("sleep 30", record)[0] is None and record.elapsed() < 8
    record.leave()
    assert record.left() > 40


@pytest.mark.parametrize("words", [["--only", "kernel"], ["--bundle", "x", "--torch"]])
def test_mistakes_are_reported(words):
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.gpu_suite", "run", *words],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 2 and "error: " in done.stderr
