# SPDX-License-Identifier: MIT
"""The watch identifies the faulty rank in DDP training across real processes."""

import math
import re
import socket

import pytest
import torch
from torch.distributed.algorithms.join import Join

import byzccl
from byzccl.attack import inject
from ranks import listen, on_ranks, run
from replicas import batch, gradients, model, once, train
from views import entries_of

N, BAD = 4, 2
RULE = "guarded_mean(f=1)"


def robustified(rank, rule=RULE, factor=-100.0, **options):
    """Builds a robust DDP model in which rank BAD multiplies its gradients by `factor`."""
    ddp = model(**options)
    with inject(tamper=(lambda gradient: gradient.mul_(factor)) if rank == BAD else None):
        return ddp, byzccl.ddp.robustify(ddp, rule)


def spoil(ddp, name: str) -> None:
    """From now on the gradient of that parameter has a NaN."""

    def put_nan(gradient: torch.Tensor) -> torch.Tensor:
        gradient = gradient.clone()
        gradient.view(-1)[-1] = math.nan
        return gradient

    dict(ddp.module.named_parameters())[name].register_hook(put_nan)


@pytest.mark.quick
def test_a_bad_rank_is_named_once_without_asking():
    def body(rank):
        heard = listen()
        ddp, robust = robustified(rank)
        train(ddp, rank, 6)
        (suspect,) = robust.suspects()
        assert (suspect.rank, suspect.suspect_since, suspect.streak) == (BAD, 2, 6)
        assert suspect.host == socket.gethostname() and suspect.gpu == ""
        assert suspect.exclusion_rate == 1 and suspect.times_farther > 10
        assert [record.rank for record in robust.watch.ranks()] == list(range(N))
        return suspect, heard

    results = run(N, body)
    assert len({suspect for suspect, _ in results}) == 1
    altered, said = results[0][1]
    assert altered.startswith(
        f"[outlier-gradient] step 0: {RULE} has excluded the gradient of rank 2 ("
    )
    assert re.fullmatch(
        r"\[suspect-rank\] "
        r"step 2: rank 2 \(\S+\) is [\d,]+ times farther out than most, 3rd time in 20 steps, "
        r"and deviates most in \S+ Action taken: .*",
        said,
    )
    assert all(lines == [] for _, lines in results[1:])


@pytest.mark.parametrize("late", [False, True], ids=["at once", "read late"])
def test_where_a_gradient_is_not_finite_is_known_on_every_rank(late):
    """`late` reads reports one step later, as on a CUDA device."""

    def body(rank):
        heard = listen()
        ddp, robust = robustified(rank, factor=1)
        robust._hook.read_reports_late(late)
        train(ddp, rank, 2)  # buckets are rebuilt after the first step
        if rank == BAD:
            spoil(ddp, "layers.1.weight")
            spoil(ddp, "layers.0.bias")
        train(ddp, rank, 1)
        if late:
            # All ranks process the reports before the same forward pass.
            assert robust.suspects() == ()
            train(ddp, rank, 1)
            assert [(one.rank, one.bad_parameter) for one in robust.suspects()] == [(BAD, "")]
            train(ddp, rank, 3)  # The first takes the norms, and the last publishes their report.
        return robust.suspects(), heard

    results = run(N, body, limit=60)
    assert len({suspects for suspects, _ in results}) == 1
    ((suspect,), lines) = results[0]
    assert (suspect.rank, suspect.suspect_since, suspect.bad_parameters) == (BAD, 2, 2)
    assert suspect.bad_parameter in ("layers.1.weight", "layers.0.bias")
    assert suspect.bad_bucket is not None
    assert len(lines) == 1 and (f"first in {suspect.bad_parameter} (bucket" in lines[0]) != late


@on_ranks(N)
def test_a_gradient_that_is_a_view_of_its_bucket_is_gone(rank):
    ddp, robust = robustified(rank, factor=1, gradient_as_bucket_view=True)
    if rank == BAD:
        spoil(ddp, "last.weight")
    train(ddp, rank, 2)
    (suspect,) = robust.suspects()
    assert suspect.not_finite == 2
    assert suspect.bad_parameter == ""


def scale(ddp, name: str, factor) -> None:
    """From now on the gradient of that parameter is multiplied by factor()."""
    dict(ddp.module.named_parameters())[name].register_hook(lambda gradient: factor() * gradient)


@on_ranks(N, limit=90)
def test_every_rank_knows_in_which_parameter_a_suspect_deviates_most(rank):
    """`late` reads reports with a delay, as on a CUDA device."""
    name = "layers.1.bias"
    cases = {
        "plain": ({}, {}),
        "views": ({"gradient_as_bucket_view": True}, {}),
        "late": ({"gradient_as_bucket_view": True}, {}),
        "sketched": ({"gradient_as_bucket_view": True}, {"algorithm": "sketched"}),
        "a bucket each": ({"bucket_cap_mb": 1e-6}, {"algorithm": "sketched"}),
        "not enforced": ({}, {"enforce": False}),
        "momentum": ({}, {"momentum": 0.5}),
        "survive": ({"broadcast_buffers": False}, {"survive": True, "compress": "bf16"}),
    }
    found = {}
    for case, (ddp_options, options) in cases.items():
        ddp = model(**ddp_options)
        robust = byzccl.robustify(ddp, "clipped_mean(f=1)", **options)
        robust._hook.read_reports_late(case == "late")
        scale(ddp, name, lambda: 1e4 if rank == BAD else 1)
        for step in range(3):
            ddp.zero_grad()
            once(ddp, rank, step)
        robust.watch.close()
        found[case] = [(one.rank, one.deviating_parameter) for one in robust.suspects()]
    assert found == {case: [(BAD, name)] for case in cases}


@on_ranks(N)
def test_the_deviating_parameter_need_not_have_the_largest_gradient(rank):
    """All ranks have almost the same gradient, and a large one in a channels-last parameter."""
    layer = torch.nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
    ddp = torch.nn.parallel.DistributedDataParallel(layer)
    robust = byzccl.robustify(ddp, RULE)
    byzccl.watch(robust, threshold=4, k=1)
    scale(ddp, "bias", lambda: -1 if rank == BAD else 1)
    x = 100 * torch.arange(12.0).view(1, 3, 2, 2) + 0.01 * rank
    ddp(x).sum().backward()
    assert [(one.rank, one.deviating_parameter) for one in robust.suspects()] == [(BAD, "bias")]


@on_ranks(N, limit=90)
def test_a_rank_that_is_a_huge_outlier_now_and_then(rank):
    ddp, robust = robustified(rank, factor=1, gradient_as_bucket_view=True)
    scale(ddp, "last.bias", lambda: 1e6 if rank == BAD and step % 22 == 0 else 1)
    for step in range(46):
        ddp.zero_grad()
        once(ddp, rank, step)
    (suspect,) = robust.suspects()
    assert (suspect.rank, suspect.suspect_since, suspect.huge_outliers) == (BAD, 44, 3)
    assert suspect.reason.endswith("3rd time in 1,000 steps, and deviates most in last.bias")
    return suspect


@pytest.mark.parametrize("algorithm", ["sharded", "sketched"])
def test_zeros_are_a_fault_unless_the_rank_has_joined_or_does_not_participate(algorithm):
    def body(rank):
        found = []
        for case in ("fault", "absent", "joined"):
            ddp = model()
            silent = rank == BAD and case != "joined"
            with inject(tamper=torch.Tensor.zero_ if silent else None):
                robust = byzccl.robustify(ddp, RULE, algorithm=algorithm)
            robust.participating = not (silent and case == "absent")
            if case == "joined":
                with Join([ddp]):
                    train(ddp, rank, 1 if rank == BAD else 5)
            else:
                train(ddp, rank, 4)
            assert case != "fault" or robust.report().zeros == (BAD,)
            found.append([(one.rank, one.reason) for one in robust.suspects()])
        return found

    said = "sent a gradient that is exactly zero, 3rd time in 20 steps"
    assert run(N, body, limit=90) == [[[(BAD, said)], [], []]] * N


@on_ranks(N)
def test_a_rank_that_has_joined_for_long_does_not_point_away_from_the_others(rank):
    ddp = model()
    robust = byzccl.robustify(ddp, "clipped_mean(f=1)")
    with Join([ddp]):
        for step in range(1 if rank == BAD else 40):
            ddp.zero_grad()
            ddp(batch(rank, step)).mean().backward()
    assert robust.suspects() == ()


def test_a_suspect_voter_names_the_rank_inside_it(log):
    def body(rank):
        heard, found = listen(), []
        for factor in (1e4, math.nan, 0.0):
            ddp = model()
            with inject(tamper=torch.Tensor.zero_ if (rank, factor) == (3, 0) else None):
                robust = byzccl.robustify(ddp, RULE, ranks_per_voter=2)
            byzccl.watch(robust, log=log)
            scale(ddp, "last.bias", lambda factor=factor: factor if rank == 3 else 1)
            train(ddp, rank, 3)
            (suspect,) = robust.suspects()
            assert (suspect.kind, suspect.rank, suspect.member) == ("voter", 1, 3)
            assert suspect.host == socket.gethostname() and len(robust.watch.ranks()) == 3
            found.append((suspect.deviating_parameter, suspect.bad_parameter))
            robust.watch.close()
        return found, heard

    results = run(6, body, limit=90)
    wanted = [("last.bias", ""), ("last.bias", "last.bias"), ("", "")]
    assert [found for found, _ in results] == [wanted] * 6
    lines = [line for _, said in results for line in said if "robust.altered" not in line]
    assert len(lines) == 3
    assert all(re.match(r"\S+ step \d: rank 3 \(\S+\) of voter 1 ", line) for line in lines)
    start, step, *_ = entries_of(log)
    assert start["kind"] == "voter" and len(start["ranks"]) == len(step["waited"]) == 3


@pytest.mark.quick
def test_a_rule_that_is_not_enforced_says_what_it_would_have_done(log):
    def body(rank):
        heard = listen()
        for rule in (RULE, "clipped_mean(f=1)"):
            ddp = model()
            with inject(tamper=(lambda g: g.mul_(-100)) if rank == BAD else None):
                robust = byzccl.robustify(ddp, rule, enforce=False)
            with pytest.raises(byzccl.InvalidArgument, match="needs enforce=True"):
                byzccl.watch(robust, policy="ignore")
            byzccl.watch(robust, log=log)
            for step in range(3):
                ddp.zero_grad()
                once(ddp, rank, step)
            (suspect,) = robust.suspects()
            assert (suspect.rank, suspect.enforced, suspect.flagged_rate) == (BAD, False, 1)
            assert suspect.exclusion_rate == (rule == RULE) and not robust.report().enforced
            robust.watch.close()
        return heard

    guarded, clipped = run(N, body)[0]
    assert f"; {RULE} would have excluded its gradient, but is not enforced" in guarded
    assert "(f=1) would have clipped its gradient, but is not enforced" in clipped
    entries = entries_of(log)
    assert [entry["enforced"] for entry in entries if entry["event"] == "start"] == [False] * 2
    last = [entry for entry in entries if entry["event"] == "step"][-1]
    assert (last["flagged"], last["excluded"]) == ([BAD], [])


def test_settings_a_file_and_a_callback(log):
    def body(rank):
        told = []
        ddp, robust = robustified(rank)
        byzccl.watch(robust, log=log, threshold=4, k=1, m=5, on_suspect=told.append)
        train(ddp, rank, 3)
        robust.watch.close()
        train(ddp, rank, 1)  # no report is read
        assert robust.suspects()[0].suspect_since == 0
        return told

    results = run(N, body)
    assert all(told == results[0] and told[0].rank == BAD for told in results)
    start, *entries = entries_of(log)
    assert start["event"] == "start" and start["rule"] == RULE and len(start["ranks"]) == N
    assert (start["threshold"], start["k"], start["m"]) == (4, 1, 5)
    steps = [entry for entry in entries if entry["event"] == "step"]
    assert [entry["step"] for entry in steps] == [0, 1, 2]
    assert all(entry["excluded"] == [BAD] and len(entry["waited"]) == N for entry in steps)
    assert max(steps[0]["times_farther"]) == steps[0]["times_farther"][BAD]
    (suspect,) = [entry for entry in entries if entry["event"] == "suspect"]
    assert suspect["rank"] == BAD and suspect["host"] == socket.gethostname()


def test_ranks_that_read_the_same_data_are_reported_once(log):
    def body(rank):
        heard = listen()
        ddp, robust = robustified(rank, factor=1.0)
        byzccl.watch(robust, log=log, policy="raise")
        train(ddp, 1 if rank == 3 else rank, 6)
        assert robust.suspects() == ()
        return heard

    said, *others = run(N, body)
    assert others == [[]] * (N - 1)
    assert len(said) == 1 and re.fullmatch(
        r"\[equal-gradients\] "
        r"step 2: rank 1 \(\S+\), rank 3 \(\S+\) have sent the same gradient 3 times in a row\. "
        r".* whether they read the same data\.",
        said[0],
    )
    (equal,) = entries_of(log, "equal")
    assert equal["step"] == 2 and equal["ranks"] == [1, 3]


@pytest.mark.quick
@on_ranks(N)
def test_an_ignored_rank_has_no_say_until_it_is_released(rank):
    """The rule would accept the rank's gradient again from the fourth step on."""
    factor = [-100.0]
    ddp = model()
    with inject(tamper=(lambda g: g.mul_(factor[0])) if rank == BAD else None):
        robust = byzccl.ddp.robustify(ddp, RULE)
    byzccl.watch(robust, policy="ignore")
    train(ddp, rank, 3)
    factor[0] = 1.0
    weights = []
    for step in range(4):
        if step == 2:
            robust.watch.release(BAD)
        train(ddp, rank, 1)
        weights.append(robust.report().weights[BAD].item())
        assert robust.watch.ranks()[BAD].ignored == (step < 2)
    assert weights == [0, 0, 1 / N, 1 / N]
    assert robust.suspects() == ()
    return gradients(ddp)


@on_ranks(N)
def test_every_rank_raises_alike(rank):
    ddp, robust = robustified(rank)
    byzccl.watch(robust, policy="raise")
    with pytest.raises(byzccl.SuspectError, match=rf"rank {BAD} \(") as raised:
        train(ddp, rank, 9)
    assert raised.value.suspects == (BAD,)
    train(ddp, rank, 2)  # a run that continues is not stopped again
    assert robust.report().step == 4


@pytest.mark.parametrize("policy", ["ignore", "raise"])
@on_ranks(N)
def test_more_suspects_than_the_rule_tolerates_end_the_training(rank, policy):
    why = r"\(\S+\) sent a gradient that is not finite.*3rd time in 20 steps \(step 2\)"
    said = rf"2 ranks are suspects.*tolerates 1: rank 1 {why}; rank 3 {why}"
    ddp = model()
    bad = rank in (1, 3)
    with inject(tamper=(lambda g: g.fill_(math.nan)) if bad else None):
        robust = byzccl.ddp.robustify(ddp, RULE)
    byzccl.watch(robust, policy=policy)
    for step in range(5):  # NaN gradients are not applied
        ddp.zero_grad()
        if step < 3:
            once(ddp, rank, step)
            continue
        with pytest.raises(byzccl.SuspectError, match=said):
            once(ddp, rank, step)
    assert robust.report().step == 2


@on_ranks(N)
def test_a_column_rule_names_nobody_unless_distances_are_measured(rank):
    ddp, robust = robustified(rank, "median")
    train(ddp, rank, 2)
    with pytest.warns(UserWarning, match="median measures no distances between ranks"):
        assert robust.suspects() == ()
    plain = [p.detach().clone() for p in ddp.parameters()]
    byzccl.watch(robust, measure_every=2, k=2)
    sent = []
    for _ in range(4):
        before = robust.communicator.bytes_sent
        train(ddp, rank, 1)
        sent.append(robust.communicator.bytes_sent - before)
    assert sent[0] == sent[2] and sent[1] == sent[3] and 1.5 < sent[0] / sent[1] < 2.5
    assert [suspect.rank for suspect in robust.suspects()] == [BAD]
    assert robust.suspects()[0].suspect_since == 4
    return plain, [p.detach() for p in ddp.parameters()]


@on_ranks(N)
def test_measuring_changes_no_gradient(rank):
    seen = []
    for every in (0, 1):
        ddp, robust = robustified(rank, "trimmed_mean(f=1)")
        if every:
            byzccl.watch(robust, measure_every=every)
        seen.append(torch.stack(train(ddp, rank, 3)))
    assert torch.equal(*seen)


@pytest.mark.parametrize(("spoilt", "absent"), [(range(N), ()), ((0, 1), (0, 1))], ids=str)
@on_ranks(N)
def test_measuring_blames_neither_an_overflow_of_all_nor_absent_ranks(rank, spoilt, absent):
    ddp = model()
    robust = byzccl.robustify(ddp, "median")
    byzccl.watch(robust, measure_every=1)
    robust.participating = rank not in absent
    if rank in spoilt:
        spoil(ddp, "last.bias")
    for step in range(3):
        once(ddp, rank, step)
    assert [record.not_finite for record in robust.watch.ranks()] == [0] * N
    measured = [not math.isnan(record.reach) for record in robust.watch.ranks()]
    assert measured == [other not in spoilt for other in range(N)]


@on_ranks(N)
def test_a_new_rule_with_the_same_f_keeps_the_schedule_of_measurements(rank):
    ddp, robust = robustified(rank, "median")
    byzccl.watch(robust, measure_every=50)
    for step, rule in enumerate(["median", "trimmed_mean(f=1)", "median"]):
        robust.rule = rule
        once(ddp, rank, step)
        assert len(robust.report().reach) == (N if step == 0 else 0)


@on_ranks(N)
def test_a_checkpoint_begins_anew(rank):
    ddp, robust = robustified(rank)
    train(ddp, rank, 4)
    state = robust.state_dict()
    assert len(robust.suspects()) == 1
    robust.load_state_dict({**state, "steps": 100})
    assert robust.suspects() == ()
    train(ddp, rank, 4)
    assert robust.suspects()[0].suspect_since == 102


@on_ranks(2)
def test_mistakes(rank):
    _, robust = robustified(rank, "mean")
    for options, said in (
        ({"policy": "shoot"}, '"warn", "ignore" or "raise"'),
        ({"policy": "ignore"}, "mean cannot ignore"),
        ({"on_exceed": "skip"}, 'on_exceed must be "raise" or "warn"'),
        ({"on_exceed": "warn", "policy": "raise"}, 'needs the policy "warn"'),
        ({"threshold": 0.5}, "threshold must be at least 1"),
        ({"threshold": math.nan}, "threshold must be at least 1"),
        ({"k": 5, "m": 4}, "k must be from 1 to m"),
        ({"measure_every": -1}, "measure_every must not be negative"),
        ({"on_suspect": 3}, "on_suspect must be callable, got int"),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=said):
            byzccl.watch(robust, **options)
    with pytest.raises(byzccl.InvalidArgument, match="no rank 2"):
        robust.watch.release(2)


@on_ranks(1)
def test_wrong_types_leave_the_old_watch_in_place(rank):
    ddp, robust = robustified(rank, "mean")
    old = robust.watch
    names = ("threshold", "k", "m", "measure_every", "policy", "on_exceed")
    wrong = [(name, value) for name in names for value in ([9], torch.ones(2))]
    others = [("threshold", "far"), ("threshold", 10**400), ("log", True), ("on_suspect", 3)]
    for name, value in (*wrong, *others, ("robust", None), ("robust", ddp)):
        with pytest.raises(byzccl.InvalidArgument, match=f"^{name} must be"):
            byzccl.watch(**{"robust": robust, name: value})
        assert robust.watch is old


def test_a_call_changes_only_what_it_is_given(log):
    def body(rank):
        ddp, robust = robustified(rank)
        told, first = [], robust.watch
        byzccl.watch(robust, log=log, k=2, on_suspect=told.append)
        train(ddp, rank, 1)
        byzccl.watch(robust, policy="ignore")
        assert byzccl.watch(robust, threshold=16, log=log) is first
        assert (first.limits, first.policy) == ((16, 2, 20), "ignore")
        train(ddp, rank, 3)
        assert [(each.rank, each.suspect_since) for each in told] == [(BAD, 1)]
        assert BAD not in robust.report().participating
        first.release(BAD)
        byzccl.watch(robust, threshold=1e12, policy="warn")
        train(ddp, rank, 3)
        assert robust.suspects() == () and first._on_exceed == "warn"
        first.close()
        assert byzccl.watch(robust, m=7).limits == (1e12, 2, 7)

    run(N, body)
    entries = entries_of(log)
    assert [each["event"] for each in entries].count("start") == 1
    assert [each["step"] for each in entries if each["event"] == "step"] == list(range(7))
    policies = [each["policy"] for each in entries if each["event"] == "watch"]
    assert policies == ["ignore", "ignore", "warn"]


@pytest.mark.parametrize("kind", ["Adam", "LBFGS"])
@on_ranks(N, limit=90)
def test_fixed_batches_make_no_suspect(rank, kind):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
    ddp, told = torch.nn.parallel.DistributedDataParallel(net), []
    byzccl.watch(byzccl.robustify(ddp, against="faults"), on_suspect=told.append)
    optimizer = getattr(torch.optim, kind)(net.parameters(), lr=0.01)
    x = torch.randn(512, 8, generator=torch.Generator().manual_seed(rank))

    def closure():
        optimizer.zero_grad()
        (loss := (ddp(x) - x[:, :1].tanh()).square().mean()).backward()
        torch.distributed.all_reduce(loss := loss.detach(), torch.distributed.ReduceOp.MAX)
        return loss

    for _ in range(5 if kind == "LBFGS" else 100):
        optimizer.step(closure)
    assert told == []
