# SPDX-License-Identifier: MIT
"""The C++ loop survives each of its faults, and `byzccl report` shows them from its run log."""

import gzip
import re
import shutil
import struct
from math import prod

import pytest
from cpp_loop import NEEDS_LOOP, accuracy_in, mpirun, run_loop, torchrun

pytestmark = [pytest.mark.slow, NEEDS_LOOP]
NEEDS_MPI = pytest.mark.skipif(not shutil.which("mpirun"), reason="needs Open MPI")
STEPS = "--steps=75"
"""A bit then flips in step 40, between the checkpoints of steps 25 and 50."""


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    folder = tmp_path_factory.mktemp("healthy")
    return folder, run_loop(torchrun(3), "faults", "cpu", folder, "--fault=none", STEPS)


@pytest.fixture
def report(cli):
    def run(folder, has_alarm):
        status, text, _ = cli("report", folder / "run.jsonl", "--fail-on-alarm")
        assert status == has_alarm, text
        return " ".join(text.split())

    return run


def test_a_healthy_job_learns_without_a_warning(healthy, report):
    folder, output = healthy
    assert accuracy_in(output) > 0.75
    assert "altered steps by rank: [0, 0, 0]" in output
    assert "last passed a check at optimizer step 50" in report(folder, has_alarm=False)


def test_an_attacker_in_krums_ring_is_named(tmp_path, report):
    output = run_loop(torchrun(5), "krum", "cpu", tmp_path, STEPS)
    assert accuracy_in(output) > 0.7
    assert output.count("[suspect-rank]") == 1 and "rank 4 (" in output
    assert "Rank 4 (" in report(tmp_path, has_alarm=True)


def test_a_faulty_device_is_named(tmp_path, report):
    output = run_loop(torchrun(3), "faults", "cpu", tmp_path, "--fault=device", STEPS)
    assert re.search(r"rank 2 \(.*\) has a faulty device", output)
    assert "Faulty device: rank 2" in report(tmp_path, has_alarm=True)


@NEEDS_MPI
def test_a_flipped_bit_is_repaired(tmp_path, healthy, report):
    output = run_loop(mpirun(3), "faults", "cpu", tmp_path, "--fault=flip", STEPS)
    assert accuracy_in(output) > accuracy_in(healthy[1]) - 0.02
    assert "[replica-mismatch]" in output
    assert "replica damaged at step" in report(tmp_path, has_alarm=True)


def test_a_ruined_job_restarts_by_itself_and_ends_like_a_healthy_one(tmp_path, healthy, report):
    output = run_loop(torchrun(3, restarts=1), "faults", "cpu", tmp_path, "--fault=ruin", STEPS)
    assert f"resumed from {tmp_path}/step-25.pt" in output
    assert accuracy_in(output) == accuracy_in(healthy[1])
    summary = report(tmp_path, has_alarm=False)
    assert "The job finished" in summary and "Alarms in run 1" in summary
    page = (tmp_path / "run.html").read_text()
    assert "Alarms in run 1" in page and "[parameter-jumped]" in page
    assert "steps 25 to 74" in page


def test_a_job_goes_through_a_flip_a_ruin_and_a_rollback(tmp_path, report):
    def train(name):
        arguments = "faults", "cpu", tmp_path / name, f"--fault={name}", "--steps=200"
        return run_loop(torchrun(3, restarts=1), *arguments)

    output = train("all")
    assert "[replica-mismatch]" in output and "[parameter-jumped]" in output
    assert re.findall(r"resumed from \S+step-(\d+)", output) == ["100", "150"]
    assert accuracy_in(output) > accuracy_in(train("none")) - 0.02
    assert "The job finished" in report(tmp_path / "all", has_alarm=False)
    assert sorted(x.name for x in (tmp_path / "all").glob("*.pt")) == ["step-175.pt", "step-200.pt"]


def test_a_job_does_not_start_from_scratch_beside_rejected_checkpoints(tmp_path, healthy):
    folder = shutil.copytree(healthy[0], tmp_path / "copy")
    log = folder / "run.jsonl"
    log.write_text(log.read_text().splitlines(keepends=True)[0] + '{"event":"che')
    output = run_loop([], "faults", "cpu", folder, status=1)
    assert "[log-incomplete]" in output and "is known to be sound" in output


@NEEDS_MPI
def test_a_ruined_job_exits_with_86_under_mpirun(tmp_path, healthy, report):
    arguments = "faults", "cpu", tmp_path, "--fault=ruin", STEPS
    run_loop(mpirun(3), *arguments, status=86)
    assert "The model is damaged" in report(tmp_path, has_alarm=True)
    assert accuracy_in(run_loop(mpirun(3), *arguments)) == accuracy_in(healthy[1])


def test_each_run_continues_where_the_last_has_ended(tmp_path):
    arguments = "attackers", "cpu", tmp_path / "checkpoint.pt", "--steps=30"
    first, second = (run_loop(torchrun(3), *arguments) for _ in range(2))
    assert "altered steps by rank: [0, 0, 30]" in first
    assert "altered steps by rank: [0, 0, 60]" in second
    assert "step 0:" not in second and "accuracy after 60 steps" in second
    assert accuracy_in(second) > accuracy_in(first)


@pytest.mark.parametrize("word", ["fault", "--fault=fire", "--steps=0", "--steps=3x", "--help"])
def test_a_bad_argument_is_refused(word):
    assert "usage: cpp_loop" in run_loop([], word, status=1)


def idx(*sizes, value=1):
    return struct.pack(f">I{len(sizes)}I", 0x800 + len(sizes), *sizes) + bytes([value]) * prod(
        sizes
    )


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("images-idx3-ubyte.gz", gzip.compress(idx(8, 28, 28)), None),
        ("images-idx3-ubyte.gz", gzip.compress(idx(8, 28, 28))[:-4], "unexpected end of file"),
        ("images-idx3-ubyte", idx(8, 28, 28)[:-1], "6271 values, but its header says [8, 28, 28]"),
        ("images-idx3-ubyte", idx(8, 28, 28)[:9], "no valid idx header"),
        ("images-idx3-ubyte", idx(7, 28, 28), "each with a label"),
        ("labels-idx1-ubyte", idx(8, value=10), "each with a label from 0 to 9"),
    ],
    ids=["whole", "cut archive", "cut values", "cut header", "few pictures", "unknown label"],
)
def test_only_whole_data_files_are_read_from_a_folder_of_any_name(tmp_path, name, content, problem):
    (folder := tmp_path / "the lab's $data").mkdir()
    for part in ("train", "t10k"):
        (folder / f"{part}-images-idx3-ubyte.gz").write_bytes(gzip.compress(idx(8, 28, 28)))
        (folder / f"{part}-labels-idx1-ubyte").write_bytes(idx(8))
    (folder / f"train-{name}").write_bytes(content)
    output = run_loop(
        [], "faults", "cpu", "--steps=1", f"--data={folder}", status=int(bool(problem))
    )
    assert (problem or "accuracy after 1 steps") in output
