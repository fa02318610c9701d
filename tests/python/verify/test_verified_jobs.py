# SPDX-License-Identifier: MIT
"""Verification under robustify and byzccl.verify(): its schedule and verdicts."""

import os
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
import byzccl.fsdp
from byzccl import _C
from byzccl._collectives.store_meeting import timed
from byzccl.attack import DefectiveKernels
from ranks import listen, run
from verified import BAD, mixed, outcomes, state_of, take_steps

pytestmark = pytest.mark.fresh_ranks  # Verifiers stay open until the rank exits.

LIMIT = 120


def job(wrapper="ddp"):
    net = mixed()
    model = (
        fully_shard(net)
        if wrapper == "fsdp"
        else DistributedDataParallel(net, broadcast_buffers=False)
    )
    torch.manual_seed(dist.get_rank())
    return model, torch.optim.AdamW(model.parameters())


def guard(form, model, every, **options):
    if form == "verify":
        return byzccl.verify(every, **options)
    return byzccl.robustify(model, against="faults", verify_every=every, **options)


@pytest.mark.quick("ddp-1-verify", "ddp-3-robustify", "fsdp-3-verify")
@pytest.mark.parametrize("form", ["robustify", "verify"])
@pytest.mark.parametrize(("wrapper", "n"), [("ddp", 1), ("ddp", 2), ("ddp", 3), ("fsdp", 3)])
def test_a_job_keeps_its_bits_until_a_defect_is_named(form, wrapper, n, tmp_path):
    def body(rank):
        model, optimizer = job(wrapper)
        if form == "robustify":
            guard(form, model, 0)
        take_steps(model, optimizer, 7)
        expected, (model, optimizer) = state_of(model), job(wrapper)
        owner = guard(form, model, 4, exclude_file=tmp_path / "hosts", on_fault="warn")
        said = listen()
        take_steps(model, optimizer, 7)
        assert state_of(model) == expected and said == []
        assert owner.verified().steps == 2 and "aten::addcdiv_" in owner.verified().verified
        # Without a peer, the errors need several shapes.
        rate, operators = (0.5, ["gelu"]) if n > 1 else (1, ["gelu", "_log_softmax"])
        with DefectiveKernels(rate if rank == n - 1 else 0, operators):
            take_steps(model, optimizer, 7)
        # The others' checks count once the device is excluded, unless it owns a shard.
        is_harmless = (form, wrapper, n) == ("robustify", "ddp", 3)
        assert owner.metrics()["byzccl/last_clean_step"] == (12 if is_harmless else 4)
        assert owner.verdicts()[0].last_clean_step == 4
        return owner.verdicts(), said

    ((verdict,), said), *others = run(n, body, limit=LIMIT)
    assert others == [((verdict,), [])] * (n - 1)
    assert (verdict.rank, verdict.outcome, verdict.operator) == (n - 1, "device", "aten::gelu")
    assert "(float32[4, 16, 16]) on cpu differs" in verdict.reason and "error of" in verdict.reason
    assert (tmp_path / "hosts").read_text().split() == [verdict.host]
    assert any("is excluded from now on" in line for line in said) == (
        form == "robustify" and n == 3
    )


def test_verification_continues_without_rank_0_and_after_a_release():
    def body(rank):
        model, optimizer = job()
        robust = guard("robustify", model, 2, survive=True)
        take_steps(model, optimizer, 3)
        if rank == 0:
            os._exit(0)
        with DefectiveKernels(rank == BAD, "gelu"):
            take_steps(model, optimizer, 6)
        assert outcomes(robust) == {BAD: "device"}
        robust.watch.release(BAD)
        take_steps(model, optimizer, 5)
        return outcomes(robust), robust.metrics()["byzccl/last_clean_step"]

    assert run(4, body, lost=[0], limit=LIMIT)[1:] == [({}, 12)] * 3


def test_a_suspect_is_verified_at_once_and_an_accumulating_optimizer_too():
    def body(rank):
        model, optimizer = job()
        robust = guard("robustify", model, 1000)
        for step in range(12):
            with DefectiveKernels(rank == BAD and step > 3, "gelu") as kernels:
                (model(torch.randn(4, 3, 6, 6)) * (1000 if kernels.rate else 1)).backward()
            if step == 2:
                optimizer.step()
            optimizer.zero_grad()
        return outcomes(robust), "aten::addcdiv_" in robust.verified().verified

    assert run(3, body, limit=LIMIT) == [({BAD: "device"}, True)] * 3


def play(n, steps, defect, every=10, store=None, absent=(), **options):
    """Plays n ranks in turn. `defect(rank, step)` gives the kind of defect and its number of calls.

    Returns the verdicts with their steps, the verified steps, and the problems.
    """
    store, x = store or dist.HashStore(), torch.linspace(1, 2, 256).view(16, 16).bfloat16()
    cores = {
        rank: _C.Verifier(every, 1 << 20, "", **options) for rank in range(n) if rank not in absent
    }
    for rank, core in cores.items():
        core.connect(store, rank, n)
    verdicts, verified, problems = [], set(), []
    for step in range(steps):
        for rank, core in cores.items():
            if core.begin_step(step):
                verified.add(step)
                kind, calls = defect(rank, step)
                with DefectiveKernels(1, "mm", kind=kind, max_strikes=int(calls)):
                    x.mm(x)
            core.end_step(False)
        results = (core.collect(step, []) for core in cores.values())
        first, *others = ((r.verdicts, r.step, r.passed, r.problem) for r in results)
        assert all(each == first for each in others)
        verdicts += [(step, rank, outcome) for rank, outcome, *_ in first[0]]
        problems += filter(None, [first[3]])
    return verdicts, verified, problems


def test_one_error_is_transient_and_is_followed_for_100_steps():
    verdicts, verified, problems = play(2, 150, lambda *at: ("bit", at == (BAD, 10)))
    assert (verdicts, problems) == ([(11, BAD, "transient")], [])
    assert verified == {*range(0, 150, 10), *range(12, 112)}


def test_extra_checks_end_on_all_ranks_when_their_share_of_the_time_is_spent():
    def defect(rank, step):
        time.sleep(0.05 * (step > 1))
        return "bit", (rank, step) == (BAD, 0)

    verdicts, verified, problems = play(2, 100, defect, 100, extra_seconds=0)
    assert (verdicts, problems) == ([(1, BAD, "transient")], [])
    assert 2 in verified and 99 not in verified


def test_a_busy_store_gets_no_second_connection():
    class Busy(dist.Store):
        def check(self, keys):
            time.sleep(1.2)
            return False

        def clone(self):
            raise AssertionError

    store = Busy()
    assert not timed(store).has(["key"])


def test_three_errors_confirm_a_device_and_end_the_extra_checks():
    found = play(2, 60, lambda rank, step: ("bit", rank == BAD and step in (10, 14, 17)))
    assert found[0] == [(11, BAD, "transient"), (18, BAD, "device")]
    assert found[1:] == ({*range(0, 60, 10), *range(12, 19)}, [])


@pytest.mark.parametrize(
    ("kind", "bad", "expected"),
    [
        ("bit", [0, 1, 2], "software"),
        ("bit", [0, 1], "device"),
        ("last-bit", [1], "inconclusive"),
        ("last-bit", [0, 1, 2], None),
    ],
)
def test_the_verdict_depends_on_how_many_ranks_fail(kind, bad, expected):
    verdicts, *_ = play(4, 12, lambda rank, _: (kind, 99 * (rank in bad)))
    last = {rank: outcome for _, rank, outcome in verdicts}
    assert last == (dict.fromkeys(bad, expected) if expected else {})


@pytest.mark.slow
@pytest.mark.parametrize("begins", [0, 60], ids=["before the glitches", "after them"])
def test_glitches_on_eight_ranks_do_not_acquit_a_device_that_always_fails(begins):
    def defect(rank, step):
        is_wrong = step >= begins if rank == 19 else rank < 8 and step == 10 + 5 * rank
        return "bit", 99 * is_wrong

    verdicts, *_ = play(20, 70, defect, every=1)
    assert {rank: x for _, rank, x in verdicts} == dict.fromkeys(range(8), "transient") | {
        19: "device"
    }
    assert begins or "software" not in [outcome for *_, outcome in verdicts]


@pytest.mark.slow
def test_old_errors_expire():
    def outcomes_with(last):
        steps = 0, 1, last
        verdicts, *_ = play(3, last + 3, lambda k, step: ("bit", 99 * (step == steps[k])), every=1)
        return {outcome for _, rank, outcome in verdicts if rank == 2}

    assert (outcomes_with(10), outcomes_with(1010)) == ({"software"}, {"transient"})


def test_suspects_cause_a_bounded_share_of_extra_steps():
    core, verified = _C.Verifier(10**6, 4096, ""), 0
    for step in range(5000):
        verified += core.begin_step(step)
        assert core.collect(step, []).problem == ""
        core.follow_suspect()
    core.end_step(True)
    assert 100 < verified <= 1 + 100 + 5000 // 50


def test_a_silent_rank_is_reported_and_an_earlier_run_is_ignored():
    store = dist.HashStore()
    verdicts, _, problems = play(3, 20, lambda rank, _: ("bit", 99 * rank), 100, store, absent=[2])
    assert verdicts == [(16, BAD, "transient"), (19, BAD, "device")]
    assert problems == ["rank 2 has not reported the results of its check"]
    assert play(3, 20, lambda *_: ("bit", 0), 100, store) == ([], {0}, [])


def test_two_optimizers_make_one_step_and_a_loaded_state_is_verified_at_once():
    model = mixed()
    first, second = (
        torch.optim.SGD(model.stem.parameters()),
        torch.optim.Adam(model.qkv.parameters()),
    )
    with byzccl.verify(100) as verifier:
        verifier.load_state_dict({"step": 57})
        for _ in range(3):
            take_steps(model, first, 1)
            second.step()
        assert verifier.state_dict() | {"last_clean_time": None} == {
            "step": 60,
            "last_clean_step": 57,
            "last_clean_time": None,
            "last_clean_optimizer_step": 57,
            "faulty_devices": (),
            "counters": (),
            "wrong_collective_step": None,
        }
        with pytest.raises(byzccl.InvalidArgument, match="manual_steps"):
            verifier.step()


def test_little_coverage_and_missing_steps_cause_warnings(caplog):
    model = torch.nn.Linear(1, 1)
    with byzccl.verify(manual_steps=True, model=model) as verifier:
        torch.ones(100).cumsum(0)
        verifier.step()
    byzccl.verify().close()
    little, none = caplog.messages
    assert "covers little" in little and "aten::cumsum" in little and "no step of an" in none


def test_operators_that_a_compiler_runs_are_not_verified():
    def backend(graph, inputs):
        torch.ones(2).erf()
        return graph

    with byzccl.verify(manual_steps=True) as verifier:
        torch.compile(lambda x: x.cos(), backend=backend)(torch.ones(2))
    assert verifier.verified().verified == {"aten::cos": 1}


@pytest.mark.parametrize(
    "options", [{"every": 0}, {"every": True}, {"max_bytes": 1}, {"log": 1}, {"save_operands": 1}]
)
def test_invalid_options_are_refused(options):
    with pytest.raises(byzccl.InvalidArgument, match=next(iter(options))):
        byzccl.verify(**options)
