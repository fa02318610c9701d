# SPDX-License-Identifier: MIT
"""Every entry point takes each option that can apply to it, and refuses others with the reason."""

import ast
import dataclasses
import inspect
import os
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from lost_ranks import loss_of, model
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import byzccl
import shards
from byzccl import functional
from byzccl._collectives import all_reduce as collectives
from byzccl.attack import inject
from byzccl.options import CommunicatorOptions, StepOptions
from ranks import on_ranks, run

DEFAULTS = {
    field.name: field.default
    for kind in (CommunicatorOptions, StepOptions)
    for field in dataclasses.fields(kind)
}
SHARED = {"algorithm", "integrity", "audit_rate", "sketch_seed", "planned"}
VOTE = {"weights", "participating", "weight_cap"}
OF_OPERATORS = {*SHARED, *VOTE, "timeout", "against"}
OF_TRAINING = {
    "timeout",
    "enforce",
    "against",
    "fused",
    "max_channels",
    "history",
    "history_seed",
    "discard_non_finite",
    "ceiling",
}
OF_DDP = {"ranks_per_voter", "survive", "momentum", "compress", "robust_buffers"}
OF_RECIPE = {"fused", "ranks_per_voter", "history", "discard_non_finite"}
ROBUSTIFY = byzccl.robustify, byzccl.ddp.robustify, byzccl.fsdp.robustify
TAKEN = {
    byzccl.Communicator: {field.name for field in dataclasses.fields(CommunicatorOptions)},
    byzccl.Communicator.all_reduce: {*VOTE, "enforce"},
    byzccl.Communicator.reduce_scatter: {*VOTE, "enforce"},
    byzccl.Communicator.begin: {*VOTE, "enforce"},
    byzccl.all_reduce: {*OF_OPERATORS, "ranks_per_voter", "survive", "enforce"},
    functional.all_reduce: {*OF_OPERATORS, "ranks_per_voter", "survive"},
    functional.all_reduce_with_report: {*OF_OPERATORS, "ranks_per_voter", "survive"},
    functional.reduce_scatter: OF_OPERATORS,
    byzccl.robustify: {*SHARED, *VOTE, *OF_DDP, *OF_TRAINING},
    byzccl.ddp.robustify: {*SHARED, *VOTE, *OF_DDP, *OF_TRAINING},
    byzccl.fsdp.robustify: {*SHARED, *VOTE, *OF_TRAINING},
    byzccl.Options: {*SHARED, "ranks_per_voter"},
}


def rows(n: int, d: int = 24) -> torch.Tensor:
    return torch.randn(n, d, generator=torch.Generator().manual_seed(d))


def seeded(algorithm: str) -> dict:
    """Fixes the seed for "sketched", because sketches of short vectors vary widely with it."""
    return {"algorithm": algorithm, "sketch_seed": 1 if algorithm == "sketched" else None}


@pytest.mark.parametrize("entry", TAKEN, ids=lambda e: f"{e.__module__}.{e.__qualname__}")
def test_signatures_show_the_options_with_their_defaults(entry):
    parameters = inspect.signature(entry).parameters
    assert set(parameters) & set(DEFAULTS) == TAKEN[entry]
    for name in TAKEN[entry]:
        if entry in ROBUSTIFY and name in OF_RECIPE:
            assert parameters[name].default is None, name
        else:
            assert parameters[name].default is DEFAULTS[name], name


@pytest.mark.parametrize("entry", TAKEN, ids=lambda e: f"{e.__module__}.{e.__qualname__}")
def test_signatures_give_each_option_the_type_of_its_field(entry):
    types = CommunicatorOptions.__annotations__ | StepOptions.__annotations__
    parameters = inspect.signature(entry).parameters
    for name in TAKEN[entry]:
        optional = " | None" * (entry in ROBUSTIFY and name in OF_RECIPE)
        assert parameters[name].annotation == types[name] + optional, name


@on_ranks(1)
def test_keywords_of_another_function_are_a_type_error():
    x, communicator = torch.ones(2), byzccl.Communicator()
    for call in (
        byzccl.Communicator,
        partial(byzccl.all_reduce, x, "mean"),
        partial(communicator.all_reduce, x, "mean"),
        partial(communicator.reduce_scatter, x, x, "mean"),
        partial(communicator.begin, "mean"),
    ):
        with pytest.raises(TypeError, match="unexpected keyword argument 'momentum'"):
            call(momentum=0.9)


def test_the_integrations_have_the_default_rule():
    """The test reads the source code, because the frameworks may not be installed."""
    defaults = []
    for path in (Path(byzccl.__file__).parent / "integrations").glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.arguments):
                positional = zip(node.args[::-1], node.defaults[::-1], strict=False)
                pairs = [*positional, *zip(node.kwonlyargs, node.kw_defaults, strict=True)]
                defaults += [ast.unparse(d) for name, d in pairs if name.arg == "rule" and d]
    assert defaults == ["None"] * 10


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"algorithm": 3}, "algorithm must be text, got int"),
        ({"algorithm": "rign"}, "rign"),
        ({"integrity": True}, "integrity must be text, got bool"),
        ({"integrity": "verified"}, '^integrity must be none, checked or audited, got "verified"$'),
        ({"audit_rate": 0.5}, 'audit_rate needs integrity="audited"'),
        ({"integrity": "audited", "audit_rate": "all"}, "audit_rate must be a number"),
        ({"integrity": "audited", "audit_rate": 1.5}, "audit_rate must be from 0 to 1, got 1.5"),
        ({"sketch_seed": 1}, 'sketch_seed needs algorithm="sketched"'),
        ({"algorithm": "sketched", "sketch_seed": 0.5}, "sketch_seed must be an integer"),
        ({"algorithm": "sketched", "sketch_seed": -1}, "sketch_seed must not be negative"),
        ({"ranks_per_voter": "host"}, "must be an integer or \"node\", got 'host'"),
        ({"ranks_per_voter": True}, 'must be an integer or "node", got True'),
        ({"ranks_per_voter": -1}, "ranks_per_voter must be at least 1, got -1"),
        ({"enforce": False}, "enforce needs reports"),
        ({"survive": True}, "survive cannot apply: the inner backend"),
        ({"timeout": 5}, "timeout is that of the process group"),
        ({"momentum": 0.9}, "momentum is for robustify"),
    ],
    ids=str,
)
def test_wrong_values_are_refused(given, message):
    with pytest.raises(byzccl.InvalidArgument, match=message):
        byzccl.Options(**given)


def test_an_unknown_keyword_is_a_type_error():
    for call in (byzccl.robustify, byzccl.ddp.robustify, byzccl.fsdp.robustify, byzccl.Options):
        with pytest.raises(TypeError, match="unexpected keyword argument 'method'"):
            call(None, method="ring")


@on_ranks(2)
def test_the_environment_chooses_the_algorithm_where_the_program_does_not():
    def used(**given):
        x = torch.ones(4)
        byzccl.forget()
        functional.all_reduce(x, "mean", **given)
        (of_functional,) = collectives._cache[dist.group.WORLD].values()
        net = shards.sharded()
        return {
            of_functional.algorithm,
            byzccl.all_reduce(x, "mean", async_op=True, **given).report().algorithm,
            byzccl.Communicator(**given).all_reduce(x, "mean").report().algorithm,
            byzccl.robustify(
                DistributedDataParallel(model()), "mean", **given
            ).communicator.algorithm,
            byzccl.robustify(net, "mean", **given).communicators[0].algorithm,
        }

    assert used() == {"sharded"}
    for algorithm in ("sharded", "ring", "sketched"):
        os.environ["BYZCCL_ALGORITHM"] = algorithm
        assert used() == {algorithm}
    assert used(algorithm="sharded") == {"sharded"}
    with pytest.raises(byzccl.InvalidArgument, match="sketched"):
        dist.new_group(backend="byzccl", pg_options=byzccl.Options("median"))


def test_the_audit_rate_is_the_share_of_reductions_that_are_audited():
    x = rows(3, 3000)

    def body(rank):
        sent = []
        for rate in (0, 1):
            pending = byzccl.all_reduce(
                x[rank].clone(), "median", async_op=True, integrity="audited", audit_rate=rate
            )
            sent.append(pending.report().bytes_sent)
        return sent

    without, audited = map(sum, zip(*run(3, body), strict=True))
    assert audited > without + x[0].nbytes


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(4, limit=120)
def test_functional_passes_its_options_on_also_in_a_compiled_graph(rank):
    x = rows(4)

    def step(own, weights, participating):
        weighted = functional.all_reduce(
            own, "mean", weights=weights, participating=participating, weight_cap=9.0
        )
        checked = functional.all_reduce(
            own, "krum(f=0)", algorithm="sketched", sketch_seed=5, integrity="checked"
        )
        surviving = functional.all_reduce(own, "mda(f=1)", survive=True)
        return weighted, checked, surviving, functional.all_reduce(own, "mean", ranks_per_voter=2)

    for call in (step, torch.compile(step, fullgraph=True, backend="aot_eager")):
        byzccl.forget()
        weighted, checked, surviving, of_voters = call(x[rank], 1.0 + 3 * rank, rank != 3)
        torch.testing.assert_close(weighted, (x[0] + 4 * x[1] + 7 * x[2]) / 12)
        assert any(torch.equal(checked, row) for row in x)
        assert torch.equal(surviving, byzccl.aggregate(x, "mda(f=1)"))
        torch.testing.assert_close(of_voters, x.mean(0))
        assert [
            (o.algorithm, o.sketch_seed, o.integrity, o.ranks_per_voter, survive)
            for o, _, survive in collectives._cache[dist.group.WORLD]
        ] == [
            ("sharded", None, None, 1, False),
            ("sketched", 5, "checked", 1, False),
            ("sharded", None, None, 1, True),
            ("sharded", None, None, 2, False),
        ]
    with pytest.raises(byzccl.InvalidArgument, match="weights must be a number"):
        functional.all_reduce(x[rank], "mean", weights="many")


@on_ranks(3)
def test_robustify_passes_the_options_of_ddp_on(rank):
    ddp = DistributedDataParallel(model())
    with pytest.raises(byzccl.InvalidArgument, match="mesh is for HSDP"):
        byzccl.robustify(ddp, "mean", mesh=init_device_mesh("cpu", (3,)))
    robust = byzccl.robustify(
        ddp, "mean", weights=1 + 8 * rank, participating=rank < 2, weight_cap=3, momentum=0.5
    )
    loss_of(ddp, rank, 0).backward()
    assert robust.report().weights.tolist() == [0.25, 0.75, 0]
    assert bool(robust.state_dict()["momentum"]) == (rank < 2)


@on_ranks(3)
def test_fsdp_takes_weights_and_refuses_the_options_of_ddp(rank):
    net = shards.sharded()
    of_ddp = {"ranks_per_voter": "node", "survive": True, "momentum": 0.9, "compress": "bf16"}
    for name, value in {**of_ddp, "robust_buffers": True}.items():
        for call in (byzccl.robustify, byzccl.fsdp.robustify):
            with pytest.raises(byzccl.InvalidArgument, match=f"^{name} is for DDP: "):
                call(net, "mean", **{name: value})
    x = shards.unreduced(3)
    robust = byzccl.robustify(
        net, "mean", weights=1 + 8 * rank, participating=rank < 2, weight_cap=3
    )
    shards.once(net, rank, 0)
    torch.testing.assert_close(shards.gradients(net), (x[0] + 3 * x[1]) / 4)
    net.zero_grad()
    robust.weights, robust.participating = 3 - rank, True
    shards.once(net, rank, 0)
    torch.testing.assert_close(shards.gradients(net), (3 * x[0] + 2 * x[1] + x[2]) / 6)


@pytest.mark.quick
@pytest.mark.parametrize("algorithm", ["sharded", "ring", "sketched"])
def test_without_enforce_the_result_is_the_mean_and_the_report_names_the_outlier(algorithm):
    n, given = 4, seeded(algorithm)
    options = {**given, "enforce": False}
    x = rows(n)
    x[-1] *= 64

    def check(result, wanted, report):
        torch.testing.assert_close(result, wanted)
        assert report.flagged == (n - 1,) and report.weights[-1] == 0 and not report.enforced

    def body(rank):
        own = x[rank].clone()
        report = byzccl.all_reduce(own, "guarded_mean(f=1)", async_op=True, **options).report()
        check(own, x.mean(0), report)
        part, communicator = torch.empty(6), byzccl.Communicator(**given)
        report = communicator.reduce_scatter(
            part, x[rank], "guarded_mean(f=1)", enforce=False
        ).report()
        check(part, x.mean(0).view(n, 6)[rank], report)

        gradients = shards.unreduced(n)
        gradients[-1] *= 64
        for wrap in (DistributedDataParallel, shards.sharded):
            net = wrap(shards.net())
            with inject(tamper=lambda gradient: gradient.mul_(64 if rank == n - 1 else 1)):
                robust = byzccl.robustify(net, "guarded_mean(f=1)", **options)
            # Three steps make a suspect, and twelve would make an enforcing watch raise.
            for _ in range(12 if algorithm == "sharded" else 3):
                net.zero_grad()
                shards.once(net, rank, 0)
            check(shards.gradients(net), gradients.mean(0), robust.report())
            assert not robust.enforce and [s.rank for s in robust.suspects()] == [n - 1]

    run(n, body, limit=60)


@on_ranks(6, limit=60)
def test_hsdp_takes_a_mesh_sketches_enforce_and_weights(rank):
    mesh = shards.mesh_of(3, 2)
    x = shards.unreduced(6).view(3, 2, -1).mean(1)
    for given, wanted in (
        ({"weights": rank // 2}, (x[1] + 2 * x[2]) / 3),
        ({"participating": rank < 2}, x[0]),
    ):
        byzccl.robustify(net := shards.sharded(mesh=mesh), against="faults", **given)
        shards.once(net, rank, 0)
        torch.testing.assert_close(shards.gradients(net), wanted)
    x[2] *= 64
    for algorithm, enforce in (("sharded", False), ("sketched", False), ("sketched", True)):
        net = shards.sharded(mesh=mesh["shard"])
        with inject(tamper=lambda gradient: gradient.mul_(64 if rank >= 4 else 1)):
            robust = byzccl.robustify(
                net, "guarded_mean(f=1)", mesh=mesh, enforce=enforce, **seeded(algorithm)
            )
        shards.once(net, rank, 0)
        torch.testing.assert_close(shards.gradients(net), x[: 2 if enforce else 3].mean(0))
        report = robust.report()
        assert (report.algorithm, report.n, report.flagged) == (algorithm, 3, (2,))
        assert report.enforced == enforce


@on_ranks(4)
def test_the_backend_takes_the_options_of_a_communicator(rank):
    x = rows(4)
    x[-1] = torch.nan

    def group_with(rule, **options):
        return dist.new_group(backend="byzccl", pg_options=byzccl.Options(rule, **options))

    for options in (
        {"algorithm": "ring", "integrity": "checked"},
        {"integrity": "audited", "audit_rate": 1},
        {"algorithm": "sketched", "sketch_seed": 1},
    ):
        group, own, part = (
            group_with("guarded_mean(f=1)", **options),
            x[rank].clone(),
            torch.empty(6),
        )
        dist.reduce_scatter_tensor(part, own, dist.ReduceOp.AVG, group)
        torch.testing.assert_close(part, x[:3].mean(0).view(4, 6)[rank])
        dist.all_reduce(own, dist.ReduceOp.AVG, group)
        torch.testing.assert_close(own, x[:3].mean(0))
    group = group_with("mean", integrity="checked" if rank == 0 else "none")
    with pytest.raises(Exception, match="integrity"):  # The option reaches the core.
        dist.all_reduce(torch.ones(4), group=group)
