# SPDX-License-Identifier: MIT
"""Every form of a collective, and the checks that the verifier's CPU and CUDA tests share."""

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed.distributed_c10d import _coalescing_manager

import byzccl
from byzccl import _C
from byzccl.attack import DefectiveCollectives
from verified import BAD

KINDS = ("zeros", "tail", "exponent", "scale", "stale", "order")
SIZE = 96


def check(work):
    """Verifies `work()` as one step of all ranks.

    Returns the wrong collective or None, and the counts of verified and of unverified calls.
    """
    core, world = _C.Verifier(100, 1 << 20, ""), dist.group.WORLD
    core.connect(_C.next_store(world, world.get_group_store(), "test"), world.rank(), world.size())
    core.begin_step(0)
    try:
        work()
    finally:
        core.end_step(True)
    core.collect(0, [])
    for turn in (True, False):  # Rank 0 names the run.
        if turn == (world.rank() == 0):
            core.begin_step(1)
        dist.barrier()
    found = core.collect(1, [])
    assert (found.step, found.problem) == (0, "")
    wrong, counts = next(iter(found.collectives), None), core.operators()
    return wrong, counts["collectives"], counts["unverified_collectives"]


def records_waits():
    """The NCCL backend of torch 2.16 does not record all of them."""
    return dist.group.WORLD._get_backend(torch.device("cuda")).name() != "nccl2"


def forms(device, dtype=torch.float32):
    """Returns a function for each form, by a name that begins with that of its collective.

    Each overwrites its results as soon as it may.
    """
    n, rank, world = dist.get_world_size(), dist.get_rank(), dist.group.WORLD
    generator = torch.Generator().manual_seed(rank)

    def new(*shape):
        return (9 * torch.randn(shape or (n * SIZE,), generator=generator)).to(dtype).to(device)

    def each():
        return [new(SIZE) for _ in range(n)]

    def direct(function, arguments, wait=None, **options):
        def call():
            results, *_ = given = arguments()
            work = function(*given, async_op=wait is not None, **options)
            if wait is not None:
                wait(work)
            for x in results if isinstance(results, list) else [results]:
                x.zero_()

        return call

    def coalesced(function, arguments):
        def call():
            calls = [arguments(), arguments()]
            with _coalescing_manager(async_ops=True) as manager:
                for given in calls:
                    function(*given)
            manager.wait()
            for given in calls:
                given[0].zero_()

        return call

    def uneven():
        sent, received = ([a * rank + b * k for k in range(n)] for a, b in ((1, 2), (2, 1)))
        return new(sum(received), 33), new(sum(sent), 33), received, sent

    def in_place():
        return (whole := new()), whole.chunk(n)[rank]

    plain = {
        "all_reduce": (dist.all_reduce, lambda: [new()]),
        "reduce_scatter": (dist.reduce_scatter_tensor, lambda: (new(SIZE), new())),
        "all_gather": (dist.all_gather_into_tensor, lambda: (new(), new(SIZE))),
        "broadcast": (dist.broadcast, lambda: (new(), BAD)),
        "all_to_all": (dist.all_to_all_single, lambda: (new(), new())),
    }
    calls = {
        "all_reduce transposed": direct(dist.all_reduce, lambda: [new(n, SIZE).T]),
        "all_reduce future": direct(*plain["all_reduce"], lambda w: w.get_future().wait()),
        "all_reduce callback": direct(
            *plain["all_reduce"],
            lambda w: w.get_future().then(lambda f: f.value()[0].add_(1)).wait(),
        ),
        "all_gather list": direct(dist.all_gather, lambda: (each(), new(SIZE))),
        "all_gather in place": direct(dist.all_gather_into_tensor, in_place),
        "reduce_scatter list": direct(dist.reduce_scatter, lambda: (new(SIZE), each())),
        "all_to_all uneven": direct(dist.all_to_all_single, uneven),
        "reduce": direct(dist.reduce, lambda: (new(), 2)),
        "gather": direct(dist.gather, lambda: (new(SIZE), each() if rank == 2 else None, 2)),
        "scatter": direct(dist.scatter, lambda: (new(SIZE), each() if rank == 2 else None, 2)),
        "all_reduce functional": lambda: functional.all_reduce(new(), "sum", world).zero_(),
        "all_gather functional": lambda: functional.all_gather_tensor(new(), 0, world).zero_(),
        "reduce_scatter functional": lambda: functional.reduce_scatter_tensor(
            new(), "sum", 0, world
        ).zero_(),
        "all_to_all functional": lambda: functional.all_to_all_single(
            new(), None, None, world
        ).zero_(),
    }
    for name, form in plain.items():
        calls[name], calls[f"{name} async"] = direct(*form), direct(*form, lambda w: w.wait())
    for name in ("all_reduce", "reduce_scatter", "all_gather"):
        calls[f"{name} coalesced"] = coalesced(*plain[name])
    operations = {"mean": dist.ReduceOp.AVG}
    if dist.get_backend() == "nccl":
        del calls["all_reduce transposed"]
        if not records_waits():  # These are only counted then.
            del calls["all_reduce future"], calls["all_reduce callback"]
        calls["all_to_all list"] = direct(dist.all_to_all, lambda: (each(), each()))
        if dtype == torch.float32:
            for label, factor in ("number", 0.3), ("tensor", torch.tensor([rank + 0.3]).to(device)):
                operations[f"times a {label}"] = dist._make_nccl_premul_sum(factor)
    for name in ("all_reduce", "reduce_scatter") * dtype.is_floating_point:
        for label, op in operations.items():
            calls[f"{name} {label}"] = direct(*plain[name], op=op)
    return calls


def check_healthy_forms(device, dtype):
    for name, call in forms(device, dtype).items():
        wrong, verified, unverified = check(call)
        assert wrong is None, (name, wrong.reason)
        assert (list(verified), unverified) == (name.split()[:1], {}), (name, unverified)


def check_faulty_forms(device):
    """Each form meets one fault, and the plain forms meet all."""
    for name, call in forms(device).items():
        if (collective := name.split()[0]) in ("reduce", "gather", "scatter"):
            continue
        for kind in KINDS if name == collective else ["tail"]:
            with DefectiveCollectives(dist.get_rank() == BAD, collective, kind=kind):
                wrong, _, unverified = check(call)
            assert wrong is not None, (name, kind, unverified)
            assert (wrong.name, wrong.dtype) == (collective, "float32")
            if kind in KINDS[3:] and collective != "reduce_scatter":
                assert wrong.job_ranks == [BAD], (name, kind, wrong.reason)
            elif collective != "all_to_all":
                assert wrong.job_ranks == [], (name, kind, wrong.reason)


def check_crossed_orders(device):
    """A rank that waited for its first call would never make the one that the others wait for."""
    groups, n = [dist.new_group(), dist.new_group()], dist.get_world_size()
    for group in groups:
        dist.all_reduce(torch.ones(1, device=device), group=group)  # NCCL connects here.

    def work():
        x, y, shard = (torch.ones(size, device=device) for size in (SIZE, n * SIZE, SIZE))
        calls = [
            lambda: dist.all_reduce(x, group=groups[0], async_op=True),
            lambda: dist.reduce_scatter_tensor(shard, y, group=groups[1], async_op=True),
        ]
        for each in [call() for call in calls[:: 1 if dist.get_rank() % 2 else -1]]:
            each.wait()

    assert check(work) == (None, {"all_reduce": n, "reduce_scatter": n}, {})


def check_own_sums(device, kinds, **options):
    """The rule clips one rank, or leaves out its NaN. Neither makes the sum wrong."""
    n, rank = dist.get_world_size(), dist.get_rank()
    generator = torch.Generator().manual_seed(rank)
    rule = "clipped_mean(f=1,centered=1)"

    def new(size, scale=1, dtype=torch.float32):
        x = torch.randn(size, generator=generator) * (scale if rank == 0 else 1)
        return x.to(dtype).to(device)

    def all_reduce():
        exchange = communicator.begin(rule, weights=1 + rank)
        for x in new(n * SIZE), new(1), new(999, 1e3, torch.bfloat16), new(SIZE, torch.nan):
            exchange.add(x)
        exchange.finish().wait()

    def reduce_scatter():
        communicator.reduce_scatter(new(SIZE), new(n * SIZE, 50), rule).wait()

    for kind in kinds:
        with DefectiveCollectives(0, "byzccl", kind=kind) as link:
            untested = {"algorithm": "sketched", "integrity": "none"} | options
            communicator = byzccl.Communicator(device=device, **untested)
            for call in [all_reduce] + [reduce_scatter] * ("ranks_per_voter" not in options):
                name, link.rate = f"byzccl.{call.__name__}", 0
                for _ in range(2):  # The second call follows the plan.
                    wrong, verified, unverified = check(call)
                    assert wrong is None, wrong.reason
                    assert (list(verified), unverified) == ([name], {}), unverified
                link.rate = rank == BAD
                wrong, *_ = check(call)
                assert wrong is not None and wrong.name == name, (kind, name)
            communicator.close()
