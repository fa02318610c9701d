# SPDX-License-Identifier: MIT
"""What only looks like damage in a forward pass, or in one shard, stops no job."""

from contextlib import contextmanager, nullcontext

import pytest
import torch
import torch.distributed as dist
from job_kinds import Ddp, Fsdp, Hsdp, Zero
from torch import inf, nan
from torch.distributed.algorithms.join import Join

from byzccl import DamagedModelError
from byzccl._base.arguments import to_local
from ranks import listen, on_ranks

POLICY = {"on_fault": "raise_if_damaged"}


def clean(owner):
    return owner.metrics()["byzccl/last_clean_step"]


@contextmanager
def noise_on(parameters):
    means = [(values := to_local(each.data), values.clone()) for each in parameters]
    for values, _ in means:
        values.add_(torch.randn_like(values), alpha=0.01)
    yield
    for values, mean in means:
        values.copy_(mean)


def train_with_noise(job, steps, samples=1, has_noise=True):
    for _ in range(steps):
        job.optimizer.zero_grad()
        for _ in range(samples):
            with noise_on(job.net.parameters()) if has_noise else nullcontext():
                job.passes()
        job.update()


@pytest.mark.parametrize(
    ("kind", "entry", "every", "samples"),
    [
        (Ddp, "robustify", 4, 1),
        (Ddp, "robustify", 1, 1),
        (Ddp, "robustify", 4, 5),
        (Zero, "robustify", 4, 1),
        (Ddp, "verify", 4, 1),
    ],
)
@on_ranks(3, limit=120)
def test_weights_that_are_sampled_for_each_pass_train_on(kind, entry, every, samples):
    train_with_noise(plain := kind(), 12, samples)
    job, said = kind(), listen()
    owner, close = job.monitored(entry, every, **POLICY)
    train_with_noise(job, 12, samples)
    close()
    assert said == [] and clean(owner) >= 8 * samples
    torch.testing.assert_close([*job.net.parameters()], [*plain.net.parameters()])


@on_ranks(3, limit=120)
def test_noise_on_one_rank_is_not_overwritten(rank):
    job, said = Ddp(), listen()
    job.optimizer = torch.optim.SGD(job.net.parameters(), 0.01)
    robust, _ = job.monitored("robustify", 4, **POLICY)
    job.train(3)
    train_with_noise(job, 9, has_noise=rank == 1)
    assert said == [] and clean(robust) == 8


@on_ranks(3, limit=120)
def test_each_optimizer_may_restore_its_own_parameters():
    job, said = Ddp(), listen()
    first, last = (torch.optim.SGD(each.parameters(), 0.01) for each in job.net[::2])
    robust, _ = job.monitored("robustify", 4, **POLICY)
    for _ in range(6):
        job.net.zero_grad()
        with noise_on(job.net[2].parameters()):
            with noise_on(job.net[0].parameters()):
                for _ in range(3):
                    job.passes()
            first.step()
        last.step()
    assert said == [] and clean(robust) == 12


@on_ranks(3, limit=120)
def test_noise_stops_no_job_in_which_a_rank_runs_out_of_data(rank):
    job, said = Ddp(), listen()
    job.optimizer = torch.optim.SGD(job.net.parameters(), 0.01)
    robust, _ = job.monitored("robustify", 4, **POLICY)
    with Join([job.model]):
        train_with_noise(job, 5 if rank == 2 else 8)
    train_with_noise(job, 8)
    assert clean(robust) == 12 and "[replica" not in str(said)


@pytest.mark.parametrize("value", [0.5, nan])
@on_ranks(3, limit=120)
def test_a_flip_beside_the_noise_is_repaired(rank, value):
    job, said = Ddp(), listen()
    robust, _ = job.monitored("robustify", 4, **POLICY)
    train_with_noise(job, 7)
    if rank == 1:
        job.net[0].weight.data[0, 0] = value
    train_with_noise(job, 13)
    assert clean(robust) >= 16 and robust.check_replicas(job.optimizer) == ()
    assert ("[replica-mismatch]" in str(said)) == (rank == 0) and "split" not in str(said)


@on_ranks(3, limit=120)
def test_a_split_beside_the_noise_stops_a_strict_job(rank):
    robust, _ = (job := Ddp()).monitored("robustify", 4, on_fault="raise")
    train_with_noise(job, 7)
    job.net[0].weight.data[0, 0] += rank
    with pytest.raises(DamagedModelError, match=r"replicas-split.* 0\.weight \("):
        train_with_noise(job, 5)
    assert clean(robust) == 4


@on_ranks(2, limit=120)
def test_a_split_stops_a_strict_job_whose_updates_are_not_seen(rank):
    (job := Ddp()).monitored("robustify", 4, on_fault="raise")
    job.update = lambda: None
    job.train(2)  # The first check finds the replicas equal.
    job.net[0].weight.data[0, 0] += rank
    with pytest.raises(DamagedModelError, match="replicas-split"):
        job.train(264)


def fill(job, rows, value):
    """Writes to these elements of a bias, as far as this rank holds them."""
    bias = job.net[2].bias
    mesh, own = bias.device_mesh, to_local(bias.data)
    first = mesh.get_coordinate()[-1] * -(-len(bias) // mesh.size(mesh.ndim - 1))
    own[[row - first for row in rows if 0 <= row - first < len(own)]] = value


def masked(kind, entry):
    job = kind()
    job.learn_from = lambda output: output.softmax(1)[:, 2].mean().backward()
    job.optimizer = torch.optim.SGD(job.net.parameters(), 0.01)
    return job, job.monitored(entry, 4, **POLICY)


@pytest.mark.parametrize("entry", ["robustify", "verify"])
@on_ranks(3, limit=120)
def test_a_mask_is_judged_over_all_shards(entry):
    for value, rows in (-inf, [0, 1, 14]), (-inf, [0, 14]), (-1e30, [0, 1, 14]), (-1e30, [0, 14]):
        (job, (owner, close)), said = masked(Fsdp, entry), listen()
        job.train(3)
        fill(job, rows, value)
        job.train(9)
        assert clean(owner) == (0 if value == -inf else 8) and "Stop the job" not in str(said)
        if value != -inf:  # The rest of a known mask is no jump.
            fill(job, rows[:-1], 0)
            job.train(8)
            assert clean(owner) == 16
        close()


@pytest.mark.parametrize(("value", "rows"), [(-inf, [14]), (-1e30, [14]), (1e30, [0, 14])])
@on_ranks(6, limit=120)
def test_replicas_of_a_shard_make_no_mask(value, rows):
    job, _ = masked(Hsdp, "robustify")
    job.train(3)
    fill(job, rows, value)
    with pytest.raises(DamagedModelError, match=r"2\.bias"):
        job.train(5)
    dist.barrier()
