# SPDX-License-Identifier: MIT
"""Sends and receives, and the checks that the verifier's CPU and CUDA tests share."""

import torch
import torch.distributed as dist

from byzccl import _C
from byzccl.attack import DefectiveCollectives


def check_steps(work, steps=6, every=4):
    """Runs `work(step)` under a verifier.

    Returns the wrong calls, the steps that have passed, and the verified and unverified calls.
    """
    core, world = _C.Verifier(every, 1 << 20, ""), dist.group.WORLD
    core.connect(_C.next_store(world, world.get_group_store(), "test"), world.rank(), world.size())
    wrong, passed = [], []
    dist.barrier()
    for step in range(steps):
        core.begin_step(step)
        dist.barrier()
        found = core.collect(step, [])
        wrong += found.collectives
        passed += [found.step] * found.passed
        torch.ones(2).sin()
        work(step)
        core.end_step(False)
        if dist.get_backend() == "nccl":
            torch.cuda.synchronize()
    core.end_step(True)
    counts = core.operators()
    return wrong, passed, counts["collectives"], counts["unverified_collectives"]


def forms(device):
    """Each function sends two messages to the next rank, and overwrites them as soon as it may."""
    rank, n = dist.get_rank(), dist.get_world_size()
    peers = {dist.isend: (rank + 1) % n, dist.irecv: (rank - 1) % n}

    def form(run):
        def work(_):
            order = list(peers)[:: 1 if rank else -1]
            calls = [(f, torch.randn(96).to(device), peers[f]) for f in order for _ in range(2)]
            run(calls)
            for _, x, _ in calls:
                (x.numpy() if x.is_cpu else x)[:] *= 2

        return work

    def blocking(calls):
        for function, *arguments in calls:
            (dist.send if function is dist.isend else dist.recv)(*arguments)

    def asynchronous(calls):
        for work in reversed([function(*arguments) for function, *arguments in calls]):
            work.wait()

    def batched(calls):
        batches = [[dist.P2POp(*call) for call in calls[k::2]] for k in range(2)]
        for work in [work for batch in batches for work in dist.batch_isend_irecv(batch)]:
            work.wait()

    return {run.__name__: form(run) for run in (blocking, asynchronous, batched)}


def check_forms(device):
    """Needs three ranks."""
    for name, work in forms(device).items():
        found = check_steps(work)
        assert found == ([], [0, 4], {"send": 24}, {}), (name, found)

        def with_fault(step, work=work):
            with DefectiveCollectives(step == 4 and dist.get_rank() == 2, "send", kind="tail"):
                work(step)

        (wrong,), passed, *_ = check_steps(with_fault)
        assert (wrong.name, wrong.step, wrong.sender, wrong.job_ranks) == ("send", 4, 2, [0]), name
        assert "from rank 2 to rank 0" in wrong.reason and passed == [0]
