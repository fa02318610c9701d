# SPDX-License-Identifier: MIT
"""`python -m byzccl doctor --selftest` among real processes, with the variables of launchers."""

import contextlib
import io
import json
import os
import re
import time
from datetime import timedelta
from multiprocessing import Pipe
from types import SimpleNamespace

import pytest
import torch

from byzccl import _C, aggregate
from byzccl._cli.doctor import doctor, links, paths, selftest, timing
from byzccl.attack import DefectiveCollectives
from ranks import free_port, listen, listeners_on, run


def printed(as_json: bool = False, file=None) -> tuple[int, str]:
    with contextlib.redirect_stdout(io.StringIO()) as out:
        status = doctor.main(as_json, selftest=True, out=file)
    return status, out.getvalue()


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    """The ranks are forked from this process, so they inherit these settings."""
    monkeypatch.setattr(selftest, "SIZES", (1, 300))
    monkeypatch.setattr(timing, "BYTES", (1000, 4000))
    for sizes in (links.BYTES, links.PAIR_BYTES):
        monkeypatch.setitem(sizes, "cpu", [1024])
    for names in (("RANK", "WORLD_SIZE"), ("MASTER_ADDR", "MASTER_PORT")):
        for name in names:
            monkeypatch.delenv(name, raising=False)


def start(rank: int, size: int, port: int, **more: str) -> None:
    """Sets the variables that torchrun would set."""
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(size), MASTER_PORT=str(port), **more)


def selftests(n: int, **options) -> list[tuple[int, str]]:
    """Returns the status and the output of each rank of a job."""
    port = free_port()

    def body(rank):
        start(rank, n, port)
        return printed(**options)

    return run(n, body, init=False)


@pytest.mark.parametrize("n", [1, 2, 5, 8])
def test_the_answers_are_known(n):
    """The result for the payloads of n ranks, by the library's own rules in one process."""
    for rule in selftest.RULES:
        rows = [selftest.payload(rule, rank, n, 300, 1) for rank in range(n)]
        for dtype in selftest.DTYPES:
            stack = torch.stack(rows).to(dtype)
            assert torch.equal(stack.long(), torch.stack(rows))
            out = aggregate(stack, rule)
            assert torch.equal(out.long(), selftest.answer(300)), (rule, dtype)


def test_rank_0_prints_what_all_ranks_found():
    (status, said), *others = selftests(3)
    assert others == [(0, "")] * 2
    assert status == 0 and "Nothing is broken" in said
    assert [f"rank {rank} " in said for rank in range(4)] == [True, True, True, False]
    assert said.count("cpu: 92 reductions in") == said.count("all by messages") == 3


def test_the_file_has_the_machine_and_the_time_of_every_path(monkeypatch, tmp_path):
    """A CPU cannot fuse, like GPUs without peer access. That is reported, and is not a fault."""
    monkeypatch.setattr(paths, "may_fuse", lambda device: True)
    monkeypatch.setenv("NCCL_P2P_DISABLE", "1")
    port = free_port()

    def body(rank):
        start(rank, 2, port)
        return printed(as_json=True, file=tmp_path / f"{rank}.json")

    (status, said), other = run(2, body, init=False)
    assert (status, other) == (0, (0, ""))
    [file] = tmp_path.iterdir()
    content = json.loads(file.read_text())
    assert content == json.loads(said)
    machine = {line["name"]: line["value"] for line in content["machine"]}
    assert machine["byzccl"] == _C.version and machine["NCCL_P2P_DISABLE"] == "1"
    found = {line["name"]: line["value"] for line in content["findings"]}
    assert "92 reductions" in found["rank 1"] and "all by messages" in found["rank 1"]
    assert re.fullmatch(r"0.001 MB in [\d.]+ ms, 0.004 MB in [\d.]+ ms", found["Gloo's sum"])
    for name in ("sharded", "ring", "sketched", "sketched, planned"):
        assert len(re.findall(r"MB in [\d.]+ ms \([\d.]+ x\)", found[name])) == 2
    for name in ("sharded, fused", "ring, fused"):
        assert found[name].startswith('not available: fused is "require", but')


def test_gpus_try_the_fused_paths_unless_they_are_turned_off(monkeypatch):
    def fused():
        return [str(path) for path in paths.paths(torch.device("cuda", 0), 2) if path.fused]

    monkeypatch.delenv("BYZCCL_FUSED", raising=False)
    assert fused() == [
        "sharded, fused",
        "ring, fused",
        "sharded, fused, planned",
        "ring, fused, planned",
    ]
    monkeypatch.setenv("BYZCCL_FUSED", "0")
    assert fused() == []


def test_fused_kernels_that_have_given_wrong_bits_are_a_fault(monkeypatch):
    monkeypatch.setattr(paths, "may_fuse", lambda device: True)
    monkeypatch.setattr(selftest, "WRONG_BITS", "not on CUDA devices")  # A CPU gives this reason.
    (status, said), (other_status, _) = selftests(2, as_json=True)
    assert status == other_status == 1
    assert "(on cpu, sharded, fused)" in json.loads(said)["findings"][0]["problem"]


def test_late_ranks_check_every_path_but_time_none(monkeypatch):
    monkeypatch.setattr(selftest, "SECONDS", 0)
    (status, said), other = selftests(2)
    assert (status, other) == (0, (0, ""))
    assert said.count("92 reductions") == 2 and said.count("run out of time") == 4


def test_a_file_that_cannot_be_written_does_not_lose_the_findings(tmp_path):
    [(status, said)] = selftests(1, file=tmp_path / "missing" / "report.json")
    assert status == 2 and "Nothing is broken" in said


def test_a_rank_that_computes_wrongly_is_reported_by_all(monkeypatch):
    port = free_port()

    def body(rank):
        start(rank, 3, port)
        if rank == 1:
            real = _C.Communicator

            def broken(*arguments, **options):
                def all_reduce(x, rule):
                    pending = real_one.all_reduce(x, rule)
                    return SimpleNamespace(
                        wait=lambda: (pending.wait(), x[-1:].add_(1)), report=pending.report
                    )

                real_one = real(*arguments, **options)
                return SimpleNamespace(
                    all_reduce=all_reduce, reduce_scatter=real_one.reduce_scatter
                )

            _C.Communicator = broken
        return printed(as_json=True)

    (status, said), (other_status, nothing), (good_status, _) = run(3, body, init=False)
    assert (status, other_status, good_status, nothing) == (1, 1, 0, "")
    findings = json.loads(said)["findings"]
    assert [finding["broken"] for finding in findings] == [False, True, False, False]
    assert findings[3]["section"] == "torch's collectives"
    problem = findings[1]["problem"]
    assert "mean of 1 float32 on cpu, sharded: 1 wrong, first element 0, -98 for -99" in problem
    assert "(and 71 more)" in problem and "#self-test" in findings[1]["remedy"]


def test_a_bad_link_is_named_with_the_settings_to_try() -> None:
    port = free_port()

    def body(rank: int) -> tuple[int, str]:
        start(rank, 3, port, BYZCCL_NODE_NAME=f"node{rank}")
        with DefectiveCollectives(rank == 2, peer=1):
            return printed()

    (status, said), *others = run(3, body, init=False)
    assert status == 1 and others == [(1, "")] * 2
    assert "between rank 1 (node1) and rank 2 (node2)" in said and "NCCL_P2P_DISABLE=1" in said


def pretend_gpu(error: str = "", **build: object) -> None:
    """Gives this rank a build with NCCL and one GPU, which is the same one on all ranks."""

    def properties(device: object) -> SimpleNamespace:
        if error:
            raise RuntimeError(error)
        return SimpleNamespace(name="H200", major=9, minor=0, total_memory=2**37, uuid="the same")

    info = _C.build_info() | {"cuda": 0, "cuda_unloadable": "", "nccl": 22809} | build
    _C.build_info = lambda: info
    torch.cuda.device_count, torch.cuda.get_device_properties = lambda: 1, properties


@pytest.mark.parametrize("faulty", [0, 1])
@pytest.mark.parametrize("fault", ["error", "cuda_unloadable"])
def test_a_broken_machine_takes_part_and_is_reported(faulty: int, fault: str) -> None:
    port = free_port()

    def body(rank: int) -> tuple[int, str]:
        start(rank, 2, port)
        if rank == faulty:
            pretend_gpu(**{fault: "the reason"})
        return printed(as_json=True)

    (status, said), other = run(2, body, init=False)
    assert (status, other) == (1, (faulty, ""))
    findings = json.loads(said)["findings"]
    assert all("92 reductions" in finding["value"] for finding in findings[:2])
    [problem] = [finding["problem"] for finding in findings if finding["broken"]]
    assert problem.startswith(f"rank {faulty}, ") and "the reason" in problem
    assert "Gloo's sum" in [finding["name"] for finding in findings]


@pytest.mark.parametrize("with_gpu", [(), (1,), (0, 1)])
def test_gpus_that_are_not_tested_are_noted_once(with_gpu: tuple[int, ...]) -> None:
    port = free_port()

    def body(rank: int) -> tuple[int, str]:
        start(rank, 2, port)
        torch.cuda.device_count = lambda: 0
        if rank in with_gpu:
            pretend_gpu()
        return printed()

    (status, said), other = run(2, body, init=False)
    assert (status, other) == (0, (0, "")) and "Nothing is broken" in said
    assert said.count("note: the GPUs were not tested") == bool(with_gpu)


def test_too_many_ranks_get_one_message_before_they_connect() -> None:
    port = free_port()

    def refuse(job: _C.Launch) -> None:
        raise RuntimeError("it tried to connect")

    def body(rank: int) -> list[tuple[int, str]]:
        selftest.connect_to_store = refuse
        results = []
        for size in (256, 257):
            start(rank, size, port)
            results.append(printed())
        return results

    ((_, most), (status, said)), (_, other) = run(2, body, init=False)
    assert "it tried to connect" in most
    assert (status, other) == (1, (0, "")) and said.count("BROKEN") == 1
    assert "at most 256 ranks, and this job has 257" in said


def test_a_rank_that_does_not_come_is_named(monkeypatch):
    monkeypatch.setattr(selftest, "TIMEOUT", timedelta(seconds=2))
    port = free_port()

    def body(rank):
        if rank == 2:
            time.sleep(60)
        start(rank, 3, port)
        return printed()

    (status, said), (other_status, _), _ = run(3, body, init=False, lost={2}, limit=50)
    assert status == other_status == 1
    assert "rank 2                   no answer" in said
    assert "BROKEN: rank 0" in said and "BROKEN: rank 1" in said and "rank 2" in said


def test_the_other_ranks_speak_for_themselves_without_rank_0(monkeypatch, port):
    monkeypatch.setattr(selftest, "TIMEOUT", timedelta(seconds=2))

    def body(rank):
        if rank == 0:
            time.sleep(60)
        start(rank, 3, port, TORCHELASTIC_USE_AGENT_STORE="True")
        return printed()

    _, *others = run(3, body, init=False, lost={0}, limit=50)
    for rank, (status, said) in enumerate(others, 1):
        assert status == 1 and f"BROKEN: rank {rank}" in said and "rank 0" in said


def test_rank_0_of_a_local_job_listens_on_loopback():
    def body(rank):
        job = _C.read_launch({"PMI_RANK": "0", "PMI_SIZE": "2", "MASTER_PORT": str(free_port())})
        return listeners_on((_store := selftest.connect_to_store(job)).port)

    assert run(1, body, init=False) == [["127.0.0.1"]]


def test_alone_it_starts_a_few_processes(monkeypatch):
    """Ranks 1 to 3 stand in for the new processes, which would each have to import torch.

    They are forked before rank 0 hosts the store, whose thread could hold a lock during a fork.
    """
    ours, theirs = zip(*(Pipe() for _ in range(4)), strict=True)

    def popen(command, env):
        assert command[1:] == ["-m", "byzccl", "doctor", "--selftest"]
        assert listeners_on(int(env["MASTER_PORT"])) == ["127.0.0.1"]
        pipe = ours[int(env["RANK"])]
        pipe.send(env)
        return SimpleNamespace(wait=lambda timeout: pipe.recv(), kill=lambda: None)

    def body(rank):
        warnings = listen()
        if rank > 0:
            os.environ.update(theirs[rank].recv())
        status, said = printed()
        theirs[rank].send(status)
        # On a busy machine a rank may really be late.
        return status, said, [line for line in warnings if " late" not in line]

    monkeypatch.setattr(selftest.subprocess, "Popen", popen)
    (status, said, warnings), *others = run(4, body, init=False)
    assert (status, warnings) == (0, []) and others == [(0, "", [])] * 3
    assert said.count("108 reductions") == selftest.LOCAL_RANKS == 4
    assert re.search(r"sharded, voters of 2 +0.001 MB in", said)


def test_the_ranks_of_mpirun_in_a_step_of_slurm_are_one_job():
    port = free_port()

    def body(rank):
        os.environ.update(SLURM_PROCID="0", SLURM_STEP_NUM_TASKS="1", MASTER_PORT=str(port))
        os.environ.update(PMI_RANK=str(rank), PMI_SIZE="2")
        os.environ.update(MPI_LOCALRANKID=str(rank), MPI_LOCALNRANKS="2")
        return printed()

    (status, said), other = run(2, body, init=False)
    assert (status, other) == (0, (0, "")) and re.search(r"^ +rank 1 ", said, re.MULTILINE)


def test_an_invalid_variable_of_the_launcher_is_named(monkeypatch):
    monkeypatch.setenv("RANK", "2")
    monkeypatch.setenv("WORLD_SIZE", "2")
    [finding], is_broken = selftest.examine()
    assert is_broken and finding.problem.startswith("RANK must be an integer from 0 to 1")
