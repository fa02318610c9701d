# SPDX-License-Identifier: MIT
"""torchft's lighthouse and replica groups. Each group is a process with its own store."""

import json
import multiprocessing
import os
import signal
from datetime import timedelta
from functools import partial

import pytest
import torch
import torch.distributed as dist
import torchft.manager
from regression import flat, loss_of, network
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.ddp import PureDistributedDataParallel
from torchft.local_sgd import DiLoCo, LocalSGD
from torchft.manager import WorldSizeMode

import byzccl
import ranks
from byzccl._monitor.monitor import Source
from byzccl.integrations.torchft import RobustProcessGroup, robustify
from torchrun import N, check_example, output

SECONDS = timedelta(seconds=60)
BAD = 3
SKETCHED = {"algorithm": "sketched", "sketch_seed": 1}

both_algorithms = pytest.mark.parametrize("how", [{}, SKETCHED], ids=["gathered", "sketched"])

_managers = []
"""Those of this process, which groups() shuts down."""


def groups(body, killed=(), n=N):
    """Returns the results of body(group), one for each replica group."""
    address = f"127.0.0.1:{ranks.free_port()}"

    def started(group: int):
        if group == n:  # One more process is the lighthouse, until the groups have ended.
            _lighthouse = LighthouseServer(
                bind=address, min_replicas=n - len(killed), join_timeout_ms=60_000
            )
            while True:
                signal.pause()
        store = dist.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
        os.environ.update(
            TORCHFT_LIGHTHOUSE=f"http://{address}",
            MASTER_ADDR="localhost",
            MASTER_PORT=str(store.port),
            RANK="0",
            WORLD_SIZE="1",
            REPLICA_GROUP_ID=str(group),
        )
        result = body(group)
        while _managers:
            _managers.pop().shutdown(wait=False)
        return result

    return ranks.run(n + 1, started, init=False, limit=120, lost={n, *killed})[:n]


def manager_of(group: int, state=None, **options) -> Manager:
    state = state or torch.nn.Linear(1, 1)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=SECONDS),
        load_state_dict=state.load_state_dict,
        state_dict=state.state_dict,
        replica_id=f"group{group}",
        **{"min_replica_size": N, "use_async_quorum": False, **options},
    )
    _managers.append(manager)
    return manager


def test_the_example_stops_and_names_the_bad_group():
    outputs = groups(lambda group: output("torchft_ddp"))
    check_example(outputs, r"suspects:.* replica 3 \(group3 on \S+\)$")


def diloco_run(group, rule, *, is_bad=False, same_data=False, how=None, **options):
    """Synchronizes two fragments twice each. Returns the global parameters, and the findings."""
    net = network()
    # With init_sync, the groups would copy a model that their source is still training.
    manager = manager_of(group, net, init_sync=False)
    robust = rule and robustify(manager, rule, **how or {})
    fragments = [net[0], net[2]]
    inner = torch.optim.SGD(net.parameters(), lr=0.1)
    outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.5) for part in fragments]
    options |= {"sync_every": 4, "fragment_sync_delay": 1}
    with DiLoCo(manager, fragments, inner, outer, **options) as diloco:
        for step in range(8):
            inner.zero_grad()
            loss_of(net, 100 * step + (0 if same_data else group)).backward()
            if is_bad:
                for part in fragments:
                    part.bias.grad.fill_(100)
            inner.step()
    assert manager.current_step() == 4
    kept = [p.flatten() for part in diloco._fragments for p in part.original_parameters.values()]
    return torch.cat(kept), robust and (robust.report(), robust.suspects())


@both_algorithms
def test_diloco_selects_once_for_each_fragment(how):
    def attacked(group, **options):
        return diloco_run(
            group, "mda(f=1)", is_bad=group == BAD, same_data=True, how=how, **options
        )

    (clean, _), *_ = groups(partial(diloco_run, rule=None, same_data=True))
    for buckets in (False, True):
        for found, (report, suspects) in groups(partial(attacked, use_bucketization=buckets)):
            torch.testing.assert_close(found, clean)
            assert (report.d, report.excluded) == (9 * 3 + 3, (BAD,))
            assert [record.rank for record in suspects] == [BAD]


def test_an_outer_step_against_faults_is_one_decision_with_a_low_threshold():
    """One group deviates in a single number, and later by twice the usual distance in all."""

    def body(group, sync_every):
        net = torch.nn.Linear(2000, 1)
        manager = manager_of(group, net, init_sync=False)
        robust = robustify(manager, against="faults")
        inner, outer = (torch.optim.SGD(net.parameters(), lr=1) for _ in range(2))
        torch.manual_seed(group)
        altered = []
        with DiLoCo(manager, [net], inner, outer, sync_every):
            for noise in (1, 2, 2, 2):
                for _ in range(sync_every):
                    net.weight.grad = torch.randn(1, 2000) * (noise if group == BAD else 1)
                    net.bias.grad = torch.tensor([3.0 if group == BAD else group / 100])
                    inner.step()
                altered.append(robust.altered[BAD])
        return altered, [record.rank for record in robust.suspects()]

    assert groups(partial(body, sync_every=10)) == [([0, 1, 2, 3], [BAD])] * N
    assert groups(partial(body, sync_every=9)) == [([0, 0, 0, 0], [])] * N


def test_against_faults_follows_the_size_of_the_quorum(caplog):
    def body(group):
        # The first step of such a Manager has one participant.
        manager = manager_of(group, min_replica_size=1, use_async_quorum=True)
        robust = robustify(manager, against="faults")
        assert step(manager, 1) == pytest.approx(1, abs=0.02)
        value = step(manager, 100 if group == BAD else 1 + group / 1000)
        assert robust.unguarded == (len(robust.excluded) == N)
        return round(value), robust.rule, caplog.text.count("[too-few-voters]")

    assert groups(body, n=2) == [(1, "mean", 1), (1, "mean", 0)]
    assert groups(body) == [(1, "clipped_mean(f=1,centered=1)", 0)] * N


@both_algorithms
def test_allreduce_returns_before_the_others_call_it(how):
    has_returned = multiprocessing.get_context("fork").Event()

    def body(group):
        manager = manager_of(group)
        manager._pg = RobustProcessGroup(manager, "mean" if how else "median", **how)
        manager.start_quorum()
        assert group == 0 or has_returned.wait(SECONDS.seconds)
        gradient, unawaited = (
            torch.full((5,), [1.0, 2.0, 2.0, 99.0][group]),
            torch.full((100,), 9.0**group),
        )
        work = manager.allreduce(gradient)
        has_returned.set()
        assert work.wait()
        weight = torch.nn.Parameter(torch.zeros(100))
        weight.grad = unawaited
        manager.allreduce(unawaited, reduce_op=dist.ReduceOp.SUM)
        assert manager.should_commit()
        return gradient.tolist(), unawaited.tolist()

    first, second = (26, 1 + 9 + 81 + 729) if how else (2, N * (9 + 81) / 2)
    assert groups(body) == [([first] * 5, [second] * 100)] * N


@both_algorithms
def test_counts_are_exact_and_the_smallest_gradient_is_guarded(how):
    tokens, flags = [100.0, 120.0, 110.0, 900.0], [0.0, 0.0, 1.0, 0.0]

    def body(group):
        manager, bias = manager_of(group), torch.nn.Parameter(torch.zeros(1))
        robustify(manager, **how)
        manager.start_quorum()
        results = []
        for operation in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            bias.grad = torch.tensor([torch.nan if group == BAD else 1.0])
            tensors = [torch.tensor(tokens[group]), torch.tensor([flags[group]]), bias.grad]
            for work in [manager.allreduce(tensor, reduce_op=operation) for tensor in tensors]:
                assert work.wait()
            results.append([tensor.item() for tensor in tensors])
        both = torch.tensor([tokens[group], flags[group]])
        assert manager.allreduce(both, reduce_op=dist.ReduceOp.SUM).wait()
        with pytest.raises(byzccl.InvalidArgument, match="use an integer dtype"):
            manager.allreduce(torch.ones(100), reduce_op=dist.ReduceOp.SUM)
        assert manager.should_commit()
        return [*results, both.tolist()]

    assert groups(body) == [[[1230, 1, 4], [307.5, 0.25, 1], [1230, 1]]] * N


def test_a_given_model_replaces_the_search_of_the_heap(monkeypatch):
    def body(group):
        monkeypatch.delattr("gc.get_objects")
        manager, net = manager_of(group), torch.nn.Module()
        with pytest.raises(byzccl.InvalidArgument, match="model must be"):
            robustify(manager, model="net")
        robustify(manager, model=net)
        manager.start_quorum()
        count = torch.tensor(400.0 * (group == BAD))
        assert manager.allreduce(count).wait()
        net.late = torch.nn.Parameter(torch.zeros(1))
        net.late.grad = torch.tensor([torch.nan if group == BAD else 1.0])
        assert manager.allreduce(net.late.grad).wait() and manager.should_commit()
        del manager._init_sync, manager._group_rank
        with pytest.raises(byzccl.InvalidArgument, match="Manager lacks _group_rank, _init_sync"):
            robustify(manager)
        return count.item(), net.late.grad.item()

    assert groups(body) == [(100, 1)] * N


@both_algorithms
def test_an_average_that_nobody_awaits_is_the_mean(how):
    def body(group):
        manager, net = manager_of(group, init_sync=False), torch.nn.Linear(8, 1)
        robustify(manager, **how)
        manager.start_quorum()
        PureDistributedDataParallel(manager, net)(torch.ones(8)).mean().backward()
        assert manager.should_commit()
        return [*net.weight.grad[0].tolist(), net.bias.grad.item()]

    assert groups(body) == [[1] * 9] * N


@both_algorithms
@pytest.mark.parametrize("rule", ["clipped_mean(f=1)", "clip(tau=0.1)+mean"])
def test_local_sgd_judges_parameters_by_their_change(rule, how):
    def body(group):
        net = torch.nn.Linear(8, 1, bias=False)
        torch.nn.init.constant_(net.weight, 10)
        manager = manager_of(group, net, init_sync=False)
        robustify(manager, rule, **how)
        optimizer = torch.optim.SGD(net.parameters(), lr=1)
        with LocalSGD(manager, net, optimizer, sync_every=1):
            net.weight.grad = torch.full((1, 8), 1e4 if group == BAD else 1 + group / 100)
            optimizer.step()
        return net.weight[0].tolist()

    first, *others = groups(body)
    assert first == pytest.approx([8.99] * 8, abs=0.02) and others == [first] * (N - 1)


def test_groups_that_wait_at_different_times_get_the_same_result():
    # Krum selects group 1 for the first tensor and group 2 for the second.
    first, second = [0.0, 1.0, 2.0, 50.0], [50.0, 0.0, 10.0, 20.0]

    def body(group):
        manager = manager_of(group)
        robustify(manager, "krum(f=0)")
        results = []
        for waits_early in (False, group == 0):
            manager.start_quorum()
            tensors = [torch.full((2,), first[group]), torch.full((2,), second[group]).bfloat16()]
            works = []
            for tensor in tensors:
                works.append(manager.allreduce(tensor))
                assert not waits_early or works[-1].wait()
            assert all(work.wait() for work in works) and manager.should_commit()
            results.append([tensor[0].item() for tensor in tensors])
        return results

    assert groups(body) == [[[2, 10], [1, 10]]] * N


def step(manager, value):
    """Reduces a gradient of `value`, with a little noise. Returns None if the step is skipped."""
    manager.start_quorum()
    gradient = value + torch.randn(200) / 100
    manager.allreduce(gradient).wait()
    return gradient.mean().item() if manager.should_commit() else None


def test_the_watch_ignores_a_suspect_and_begins_again_after_a_restart(tmp_path):
    def body(group):
        def start():
            manager = manager_of(group)
            robust = robustify(manager, "trimmed_mean(f=1)", verify_every=0)
            options = {"policy": "ignore", "measure_every": 1, "log": tmp_path / "log"}
            return manager, robust, byzccl.watch(robust, **options)

        torch.manual_seed(group)
        manager, robust, watch = start()
        for _ in range(4):
            assert step(manager, 50 if group == BAD else 1) == pytest.approx(1, abs=0.02)
        assert [(record.rank, record.ignored) for record in watch.suspects()] == [(BAD, True)]
        # Only this group readmits the suspect, so it is outvoted.
        if group == 1:
            watch.release(BAD)
        values = [1, 2, 3, 0]
        assert step(manager, values[group]) == pytest.approx(2.5, abs=0.02)

        if group == BAD:
            _managers.pop().shutdown(wait=False)
            manager, robust, watch = start()
        assert step(manager, values[group]) == pytest.approx(1.5, abs=0.02)
        assert watch is robust.watch and watch.suspects() == ()
        assert watch.ranks()[BAD].host.startswith("group3 on ")
        watch.close()

    groups(body)
    entries = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
    events = [(entry["event"], entry.get("step")) for entry in entries]
    assert [event for event in events if event[0] != "step"] == [
        ("start", None),
        ("suspect", 2),
        ("end", None),
        ("start", None),
        ("judged", 6),
        ("end", None),
    ]
    assert [number for event, number in events if event == "step"] == list(range(6))


@both_algorithms
def test_a_group_that_is_not_finite_raises_under_that_policy(how):
    def body(group):
        manager = manager_of(group)
        byzccl.watch(robustify(manager, **how), policy="raise")
        assert step(manager, torch.nan if group == BAD else 1) == pytest.approx(1, abs=0.02)
        with pytest.raises(byzccl.SuspectError, match=r"replica 3 \(group3 on "):
            manager.start_quorum()

    groups(body)


def test_a_step_with_too_few_votes_is_skipped():
    def body(group):
        manager = manager_of(group)
        robust = robustify(manager, "bulyan(f=1)")
        assert step(manager, 1) is None and robust.report() is None
        assert isinstance(manager.errored().original_exception, byzccl.InvalidArgument)

    groups(body)


def test_a_quantized_reduction_is_refused():
    def body(group):
        manager = manager_of(group)
        robustify(manager, "median")
        manager.start_quorum()
        gradient = torch.full((5,), [1.0, 2.0, 2.0, 99.0][group])
        torchft.manager.IS_TRITON_AVAILABLE = True
        with pytest.raises(byzccl.InvalidArgument, match="should_quantize=True"):
            manager.allreduce(gradient, should_quantize=True)
        torchft.manager.IS_TRITON_AVAILABLE = False  # Now torchft does not quantize.
        manager.allreduce(gradient, should_quantize=True).wait()
        assert manager.should_commit()
        return gradient.tolist()

    assert groups(body) == [[2] * 5] * N


@both_algorithms
def test_a_spare_is_no_vote(how):
    def body(group):
        spares = {
            "min_replica_size": N - 1,
            "world_size_mode": WorldSizeMode.FIXED_WITH_SPARES,
        }
        manager = manager_of(group, **spares)
        robustify(manager, "mean" if how else "median", **how)
        manager.start_quorum()
        gradient = torch.full((5,), 10.0 + group)
        manager.allreduce(gradient).wait()
        counts = torch.tensor([group])
        manager.allreduce(counts, reduce_op=dist.ReduceOp.SUM).wait()  # no vote: a plain sum
        assert manager.should_commit()
        return manager.is_participating(), gradient[0].item(), counts.item()

    results = groups(body)
    # A row of zeros for the spare would lower the result.
    assert results == [(True, 11.0, 3), (True, 11.0, 3), (True, 11.0, 3), (False, 11.0, 3)]


def test_a_first_step_of_one_vote_is_refused():
    def body(group):
        with pytest.raises(byzccl.InvalidArgument, match="use_async_quorum=False"):
            robustify(manager_of(group, use_async_quorum=True), "guarded_mean(f=1)")

    groups(body)


def test_sketches_stop_and_name_a_bad_group_with_the_traffic_of_an_all_reduce():
    x = torch.randn(N, 500, 400, generator=torch.Generator().manual_seed(0))

    def body(group):
        manager = manager_of(group)
        robust = robustify(manager, "guarded_mean(f=1)", algorithm="sketched")
        for _ in range(3):
            manager.start_quorum()
            strided = (x[group] * (100 if group == BAD else 1)).T
            assert manager.allreduce(strided).wait()
            assert manager.allreduce(torch.tensor(1e6 if group == 0 else 1.0)).wait()
            assert manager.should_commit()
            torch.testing.assert_close(strided.T, x[:BAD].mean(0))
        (suspect,), report = robust.suspects(), robust.report()
        assert suspect.host.startswith("group3 on ")
        assert (report.algorithm, report.excluded) == ("sketched", (BAD,))
        assert robust.excluded == robust.altered == (0, 0, 0, 3)
        robust.load_state_dict(robust.state_dict())
        assert report.bytes_sent < 1.6 * strided.nbytes

    groups(body)


@both_algorithms
def test_a_recovering_group_is_no_vote(how):
    def body(group):
        def start():
            options = {"use_async_quorum": True, "init_sync": False, "min_replica_size": N - 1}
            manager = manager_of(group, **options)
            return manager, robustify(manager, "mean", **how)

        manager, robust = start()
        assert step(manager, 10 + group) == pytest.approx(11.5, abs=0.02)
        if group == BAD:
            _managers.pop().shutdown(wait=False)
            manager, robust = start()
        assert step(manager, 10 + group) == pytest.approx(11, abs=0.02)
        assert robust.report().weights[BAD] == 0 and robust.excluded == (0,) * N
        assert step(manager, 10 + group) == pytest.approx(11.5, abs=0.02)

    groups(body)


@pytest.mark.parametrize("killed", [0, 2], ids=["host of the store", "other group"])
def test_sketches_skip_the_step_of_a_killed_group_and_train_on(killed):
    everybody = multiprocessing.get_context("fork").Barrier(N, timeout=SECONDS.seconds)

    def body(group):
        manager = manager_of(group, min_replica_size=N - 1)
        robust = robustify(manager, **SKETCHED)
        everybody.wait()  # Otherwise three groups could form the first quorum.
        assert step(manager, 1) == pytest.approx(1, abs=0.02) and robust.report().n == N
        manager.start_quorum()
        work = manager.allreduce(torch.ones(200))
        everybody.wait()
        if group == killed:
            os.kill(os.getpid(), signal.SIGKILL)
        assert not work.wait() and not manager.should_commit()
        assert isinstance(manager.errored().original_exception, byzccl.TransportError)
        assert step(manager, 50 if group == BAD else 1) == pytest.approx(1, abs=0.02)
        assert (manager.current_step(), robust.report().n) == (2, N - 1)

    groups(body, killed={killed})


@both_algorithms
def test_a_new_quorum_ends_the_sums_in_flight(how):
    def body(group):
        manager = manager_of(group, init_sync=False)
        robustify(manager, **how)
        manager.start_quorum()
        abandoned = manager._pg.allreduce([torch.ones(200)], torchft.manager.AllreduceOptions())
        manager._commit_failures = 1  # This asks the lighthouse for a new quorum.
        assert step(manager, 2) == pytest.approx(2, abs=0.02)
        with pytest.raises(byzccl.TransportError, match="the quorum changed"):
            abandoned.wait()

    groups(body)


def test_sketches_skip_a_step_in_which_groups_wait_at_different_times():
    def body(group):
        manager = manager_of(group, init_sync=False)
        robustify(manager, **SKETCHED)
        manager.start_quorum()
        work = manager.allreduce(torch.ones(5))
        assert group != 0 or not work.wait()
        manager.allreduce(torch.ones(5))
        assert not manager.should_commit()
        assert isinstance(manager.errored().original_exception, byzccl.MismatchError)
        assert step(manager, 1) == pytest.approx(1, abs=0.02)

    groups(body)


def test_sketches_give_one_result_to_groups_whose_watches_differ():
    def body(group):
        torch.manual_seed(group)
        manager = manager_of(group)
        robust = robustify(manager, "mda(f=1)", **SKETCHED)
        if group != 0:
            byzccl.watch(robust, policy="ignore", measure_every=group)
        results = [step(manager, 50 if group == BAD else 1) for _ in range(4)]
        for releasing in (1, BAD):
            if group == releasing:
                robust.watch.release(BAD)
            results.append(step(manager, [1, 2, 6, 0][group]))
        return results

    first, *others = groups(body)
    assert others == [first] * (N - 1)
    assert first == pytest.approx([1, 1, 1, 1, 3, 1], abs=0.02)


def test_what_torchft_or_sketches_cannot_do_is_refused():
    refused = [
        ("median", SKETCHED, "sketched cannot run median"),
        ("trimmed_mean(f=1)", SKETCHED, "sketched cannot run trimmed_mean"),
        ("mda(f=2)", SKETCHED, "min_replica_size=4 does not suit the rule"),
        ("mean", {"algorithm": "ring"}, 'must be "sketched" or None'),
        ("mean", {"algorithm": 3}, "algorithm must be text"),
        ("mean", {"sketch_seed": 1}, "sketch_seed needs"),
        ("mean", {**SKETCHED, "sketch_seed": -1}, "must not be negative"),
    ]

    def body(group):
        manager = manager_of(group)
        for rule, options, message in refused:
            with pytest.raises(byzccl.InvalidArgument, match=message):
                robustify(manager, rule, **options)
        robust = robustify(manager, "clip(tau=100)+mean", **SKETCHED)
        for name, value in (("weights", 2), ("participating", False)):
            with pytest.raises(byzccl.InvalidArgument, match="its Manager decides"):
                setattr(robust, name, value)
        with pytest.raises(byzccl.InvalidArgument, match="measure_every does not apply"):
            byzccl.watch(robust, measure_every=5)
        with pytest.raises(byzccl.InvalidArgument, match="does not support probes"):
            robust.probe()
        assert step(manager, torch.nan if group == BAD else 1) is not None
        assert robust.watch.ranks()[BAD].exclusion_rate == 1

        manager.start_quorum()
        earlier = manager.allreduce(torch.ones(5))
        manager.allreduce(torch.ones(5, dtype=torch.float8_e5m2))
        assert not earlier.wait() and not manager.should_commit()
        assert "float8" in str(manager.errored().original_exception).lower()
        assert step(manager, 1) == pytest.approx(1, abs=0.02)

    groups(body)


class SeenSteps(Source, set):
    name = "steps"

    def after_step(self, monitor, step):
        self.add(step.number)
        return ()


@pytest.mark.parametrize("is_async", [False, True])
def test_a_damaged_group_recovers_from_another(is_async):
    def body(group):
        manager = manager_of(group, net := network(), init_sync=False, use_async_quorum=is_async)
        robust = robustify(manager, against="faults", verify_every=3, model=net)
        model = torchft.DistributedDataParallel(manager, net)
        optimizer = torchft.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.1))
        robust._job.monitor.add(seen := SeenSteps())
        while (step := manager.current_step()) < 9:
            net[0].weight.data[0, 0] += 0.01 * ((group, step) == (1, 2))
            optimizer.zero_grad()
            loss_of(model, 100 * step + group).backward()
            optimizer.step()
        metrics = robust.metrics()
        assert 5 in seen  # The damaged group has skipped that commit.
        assert (metrics["byzccl/damaged_replicas"], metrics["byzccl/last_clean_step"]) == (1, 6)
        return flat(net.parameters()).tolist()

    first, *others = groups(body)
    assert others == [first] * (N - 1)
