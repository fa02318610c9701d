# SPDX-License-Identifier: MIT
"""Checks that a job has not asked for harm nothing, and a stop for a device needs proof."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.profiler import profile

import byzccl
from byzccl import _C
from byzccl.attack import DefectiveCollectives, DefectiveKernels
from ranks import listen, on_ranks, run
from verified import outcomes, state_of

LIMIT = 150
CLEAN = "byzccl/last_clean_step"


class Job:
    def __init__(self, wrapper="ddp", **options):
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 4))
        self.model = fully_shard(net) if wrapper == "fsdp" else DistributedDataParallel(net)
        self.robust = byzccl.robustify(self.model, against="faults", **options)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        torch.manual_seed(dist.get_rank())

    def train(self, steps, then=lambda y: y):
        for _ in range(steps):
            self.optimizer.zero_grad()
            then(self.model(torch.randn(32, 8))).square().mean().backward()
            self.optimizer.step()
        return self


def failing_repetition(error):
    """Makes each call of aten::erf raise that repeats the call before it."""
    library, kernel = (
        torch.library.Library("aten", "IMPL"),
        torch.library.get_kernel("aten::erf", "CPU"),
    )
    last = []

    def erf(keys, x):
        if last and last[0].equal(x.flatten().sort().values):
            raise error
        last[:] = [x.flatten().sort().values]
        return kernel.call_boxed(keys, x)

    library.impl("erf", erf, "CPU", with_keyset=True)
    return library


def broken(place):
    return patch(f"byzccl.{place}", side_effect=MemoryError("injected"))


PLACES = [
    "_monitor.sources.checks.follow_launches",
    "_monitor.monitor.Inspection.texts",
    "_monitor.sources.finite_values.FiniteValues.merge",
    "_monitor.operators.unseen.Unseen.describe",
    "_monitor.sources.replica_comparison.values_of",
]


def assert_one_end(job, said, rank):
    assert len(said) == (rank == 0), said
    assert all("[checks-ended]" in line and "injected" in line for line in said), said
    assert not _C.is_observed() and not job.robust.verifies_next_step and outcomes(job.robust) == {}


@pytest.mark.fresh_ranks
@pytest.mark.filterwarnings("ignore:Warning only once")
@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
@pytest.mark.parametrize("error", [RuntimeError, torch.OutOfMemoryError])
@on_ranks(3, limit=LIMIT)
def test_a_repetition_that_fails_ends_the_checks_unless_it_lacks_memory(rank, wrapper, error):
    expected = state_of(Job(wrapper, verify_every=0).train(103, torch.erf).model)
    said, job = listen(), Job(wrapper)
    library = failing_repetition(error("injected")) if rank == 1 else None
    job.train(1, torch.erf)
    del library
    job.train(102, torch.erf)
    assert state_of(job.model) == expected
    if error is torch.OutOfMemoryError:
        assert (job.robust.metrics()[CLEAN], said) == (100, [])
        assert job.robust.verified().skipped == ({"aten::erf": 1} if rank == 1 else {})
        return
    assert job.robust.metrics()[CLEAN] == -1
    assert_one_end(job, said, rank)
    assert all("on rank 1, the check of aten::erf has failed" in line for line in said)


@on_ranks(3, limit=LIMIT)
def test_an_error_in_any_part_of_a_check_ends_the_checks(rank):
    expected = state_of(Job(verify_every=0).train(4).model)
    for place in PLACES:
        # Any rank may be the one that merges.
        for ranks in [range(3)] + [[2]] * ("merge" not in place):
            said, job = listen(), Job()
            with broken(place) if rank in ranks else nullcontext():
                job.train(4)
            assert state_of(job.model) == expected and job.robust.metrics()[CLEAN] == -1
            assert_one_end(job, said, rank)


@on_ranks(3, limit=LIMIT)
def test_an_error_after_the_exchange_ends_the_checks_at_the_next_one(rank):
    said, job = listen(), Job()
    with (
        broken("_monitor.sources.finite_values.FiniteValues.judge") if rank == 1 else nullcontext()
    ):
        job.train(3)
    job.train(100)
    assert job.robust.metrics()[CLEAN] == (-1 if rank == 1 else 0)
    assert_one_end(job, said, rank)


@on_ranks(3, limit=LIMIT)
def test_the_errors_of_the_program_reach_it_and_the_checks_go_on(rank):
    def mistake(y):
        with pytest.raises(RuntimeError, match="cannot be multiplied"):
            y @ y
        return y

    said, job = listen(), Job().train(3, mistake)
    assert said == [] and job.robust.metrics()[CLEAN] == 0


@on_ranks(3, limit=LIMIT)
def test_a_job_whose_work_is_mostly_unverified_gets_one_warning(rank):
    def with_gaps(y):
        torch.ones(1 << 16).cumsum(0)
        return y

    said, job = listen(), Job().train(103, with_gaps)
    assert job.robust.metrics()[CLEAN] == 100 and len(said) == (rank == 0)
    assert all("has not seen most of the operands' bytes" in line for line in said)


@on_ranks(3, limit=LIMIT)
def test_several_models_and_observers_cause_no_warning(rank):
    said, idle = listen(), Job()
    idle.model(torch.randn(2, 8))  # Its first step never ends.
    with byzccl.verify(manual_steps=True, model=idle.model) as verifier, profile():
        first, second = Job(), Job()
        for _ in range(3):
            first.train(1)
            second.train(1)
            verifier.step()
    assert first.robust.metrics()[CLEAN] == second.robust.metrics()[CLEAN] == 0
    del first, second
    assert _C.is_observed()
    again = Job().train(70)
    assert again.robust.metrics()[CLEAN] == 0 and said == [] and not _C.is_observed()


@pytest.mark.fresh_ranks
@pytest.mark.parametrize(("wrapper", "n"), [("ddp", 1), ("ddp", 2), ("fsdp", 3)])
def test_a_kernel_that_fails_on_all_ranks_excludes_and_stops_nothing(wrapper, n, tmp_path):
    def body(rank):
        for options in {}, {"verify_every": 10}:
            job = Job(wrapper, exclude_file=tmp_path / "hosts", **options)
            with DefectiveKernels(rank == 0, "gelu") as kernels:
                job.train(8)
                kernels.rate = 1
                job.train(20)
            assert outcomes(job.robust) == dict.fromkeys(
                range(n), "software" if n > 1 else "transient"
            )
            job.robust.watch.close()

    run(n, body, limit=LIMIT)
    assert not (tmp_path / "hosts").exists() or not (tmp_path / "hosts").read_text()


@pytest.mark.fresh_ranks
@on_ranks(3, limit=LIMIT)
def test_a_device_that_alone_keeps_failing_stops_a_sharded_job(rank):
    job = Job("fsdp")
    with DefectiveKernels(rank == 1, "gelu"), pytest.raises(byzccl.FaultyDeviceError):
        job.train(20)
    assert outcomes(job.robust) == {1: "device"}


@pytest.mark.fresh_ranks
@pytest.mark.parametrize("begins", [0, 100])
@on_ranks(3, limit=LIMIT)
def test_a_wrong_collective_needs_an_earlier_check_that_has_passed_it(rank, begins):
    def with_metrics(y):
        dist.all_reduce(torch.ones(1024))
        return y

    said, job = listen(), Job().train(begins, with_metrics)
    link = DefectiveCollectives(rank == 1, ["all_reduce"], kind="scale", min_elements=1024)
    with link, pytest.raises(byzccl.CollectiveError) if begins else nullcontext():
        job.train(5, with_metrics)
    assert job.robust.metrics()[CLEAN] == (0 if begins else -1)
    if not begins:
        assert len(said) == (rank == 0) and all("may be a false alarm" in line for line in said)


@on_ranks(3, limit=LIMIT)
def test_the_checks_go_on_while_ranks_have_joined(rank):
    job = Job()
    said = listen()
    with Join([job.model]):
        job.train(2 if rank == 0 else 125)
    job.train(77)
    assert job.robust.metrics()[CLEAN] == 200 and not any("check" in line for line in said), said


@on_ranks(3, limit=LIMIT)
def test_another_thread_may_train(rank):
    said, job = listen(), Job()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(job.train, 1).result()
    job.train(101)
    assert job.robust.metrics()[CLEAN] == 100 and said == []


@on_ranks(3, limit=LIMIT)
def test_a_model_whose_steps_cannot_begin_gets_one_warning(rank):
    def within_backward(_):
        with torch.enable_grad():
            job.train(1)

    said, job = listen(), Job()
    for _ in range(210):
        x = torch.ones(1, requires_grad=True)
        x.register_hook(within_backward)
        x.sum().backward()
    ends = [line for line in said if "check" in line]
    assert len(ends) == (rank == 0) and all("[checks-ended]" in line for line in ends), said


class Cores:
    """The default verifiers of n ranks that take turns."""

    def __init__(self, n, every=1, **options):
        self.store = dist.HashStore()
        self.all = [_C.Verifier(every, 1 << 20, "", is_default=True, **options) for _ in range(n)]
        for rank, core in enumerate(self.all):
            core.connect(self.store, rank, n)

    def play(self, steps, work):
        """Yields the results of all ranks for each step."""
        for step in range(steps):
            for rank, core in enumerate(self.all):
                if core.begin_step(step):
                    work(rank, step)
                core.end_step(True)
            yield [core.collect(step, []) for core in self.all]

    def ends(self, steps, work):
        """Returns for each rank the steps in which its checks have ended."""
        by_rank = zip(*self.play(steps, work), strict=True)
        return [[step for step, x in enumerate(own) if x.has_ended] for own in by_rank]


def compute(*_):
    torch.ones(4).sin()


@pytest.mark.parametrize("failing", range(3))
def test_the_ranks_of_a_large_job_end_their_checks_in_one_step(failing):
    def work(rank, step):
        cores.all[rank].give_up("injected") if rank == failing else compute()

    cores = Cores(3, 100, most_waiting_ranks=1)
    assert cores.ends(8, work) == [[3]] * 3


@pytest.mark.parametrize(("steps", "ends"), [(range(1, 3), [[], []]), (range(1, 999), [[16], [3]])])
def test_a_store_ends_the_checks_only_if_it_keeps_failing(steps, ends):
    def forward(name):
        def request(self, *arguments):
            assert now[0] not in steps
            return getattr(cores.store, name)(*arguments)

        return request

    names = "set", "get", "check", "compare_set"
    flaky = type("Flaky", (dist.Store,), {name: forward(name) for name in names})()
    now, cores, found = [0], Cores(2, 100), [[], []]
    cores.all[1].connect(flaky, 1, 2)
    for step, results in enumerate(cores.play(20, compute)):
        now[0] = step + 1
        for rank, each in enumerate(results):
            assert each.has_ended == bool(each.problem)
            found[rank] += [step] * each.has_ended
    cores.all.clear()  # The class keeps them alive, and later tests would fork with a verifier.
    assert found == ends


def test_a_call_that_cannot_be_tested_does_not_end_the_checks():
    @torch.library.custom_op("verified::varying", mutates_args=())
    def varying(x: torch.Tensor) -> torch.Tensor:
        return torch.ones(next(sizes))

    sizes, cores = iter(range(1, 99)), Cores(1)
    byzccl.declare_pure("verified::varying")
    assert cores.ends(3, lambda *_: varying(torch.ones(2))) == [[]]
    assert cores.all[0].operators()["skipped"] == {"verified::varying": 3}


def test_copies_are_kept_during_a_call_only_if_as_much_memory_is_free():
    def work(*_):
        with profile(profile_memory=True) as profiler:
            x.neg_()
        events = sorted(profiler.profiler.kineto_results.events(), key=lambda e: e.start_ns())
        sizes.extend(each.nbytes() for each in events if each.nbytes())

    x, sizes = torch.ones(1024), []
    assert Cores(1).ends(2, work) == [[]]
    assert sizes[:3] == [x.nbytes, x.nbytes, -x.nbytes]


@pytest.mark.parametrize("n", [2, 3])
def test_a_kernel_that_is_flaky_everywhere_never_confirms_a_device(n):
    def work(rank, step):
        with DefectiveKernels(chance.random() < 0.2, "gelu"):
            nn.functional.gelu(torch.ones(8))

    chance, found = random.Random(0), set()
    for _ in range(20):
        found |= {each[1] for own, *_ in Cores(n).play(25, work) for each in own.verdicts}
    assert found == {"transient", "software"}


@pytest.mark.parametrize(
    ("operators", "is_device"), [(["mm", "bmm"], False), (["mm", "gelu"], True)]
)
def test_a_single_rank_needs_errors_in_several_kernels(operators, is_device):
    def work(rank, step):
        with DefectiveKernels(1, operators, seed=step):
            nn.functional.gelu(x[0] @ x[0]), x @ x

    x = torch.rand(2, 8, 8)
    found = [each[1] for (own,) in Cores(1).play(16, work) for each in own.verdicts]
    assert found == ["transient"] + ["device"] * is_device
