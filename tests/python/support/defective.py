# SPDX-License-Identifier: MIT
"""What DefectiveCollectives must do among 4 ranks on any device."""

from functools import partial
from itertools import product

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional

import byzccl
from byzccl.attack import DefectiveCollectives
from verified import BAD, verify_once

N = 4


def results_of_all_forms(x: torch.Tensor) -> torch.Tensor:
    """Returns a row for each form of torch's collectives, which is padded with zeros."""
    out, world, part = x.new_zeros(12, len(x)), dist.group.WORLD, len(x) // N
    dist.all_reduce(out[0].copy_(x), async_op=True).wait()
    dist.broadcast(out[1].copy_(x), BAD)
    dist.reduce_scatter_tensor(out[2, :part], x, async_op=True).wait()
    dist.reduce_scatter(out[3, :part], list(x.chunk(N)))
    dist.all_gather_into_tensor(out[4], x[:part])
    dist.all_gather(list(out[5].chunk(N)), x[:part])
    dist.all_to_all_single(out[6], x)
    out[7] = functional.all_reduce(x, "sum", world)
    out[8] = torch.cat(functional.all_reduce_coalesced(list(x.chunk(2)), "sum", world))
    out[9] = functional.all_gather_into_tensor_coalesced([x[:part]], world)[0]
    out[10, :part] = functional.reduce_scatter_tensor_coalesced([x], "sum", [0], world)[0]
    out[11] = functional.all_to_all_single(x, None, None, world)
    return out


def input_of(rank: int, device: str) -> torch.Tensor:
    return torch.randn(256 * N, generator=torch.Generator().manual_seed(rank)).to(device)


def ranks_with_errors(found: torch.Tensor, right: torch.Tensor) -> list[int]:
    """Counts, for each row, the ranks on which it is wrong."""
    dist.all_reduce(count := (found != right).any(1).int())
    return count.tolist()


def check_torch(rank: int, device: str, kinds: str) -> None:
    x = input_of(rank, device)
    right = results_of_all_forms(x)
    for kind in kinds.split():
        with DefectiveCollectives(0, kind=kind) as link:
            assert torch.equal(results_of_all_forms(x), right)
            link.rate = rank == BAD
            wrong = ranks_with_errors(results_of_all_forms(x), right)
            assert link.strikes == len(right) * (rank == BAD)
            verified = verify_once(partial(dist.all_reduce, x.clone()))
        is_in_input = kind in ("zeros", "tail", "exponent", "nan", "bit")
        assert all(wrong) and wrong[0] == (N if is_in_input else 1), kind
        assert (verified.verified, verified.unknown) == ({}, {})
    assert torch.equal(results_of_all_forms(x), right)


def own_results(communicator: byzccl.Communicator, x: torch.Tensor) -> torch.Tensor:
    out = torch.stack([x, x])
    for _ in range(2):  # Only a repeated call has a plan.
        communicator.all_reduce(out[0].copy_(x), "guarded_mean(f=0)").wait()
    if communicator.ranks_per_voter > 1:
        return out[:1]
    communicator.reduce_scatter(out[1, : len(x) // N], x, "guarded_mean(f=0)").wait()
    return out


def check_own(rank: int, device: str) -> None:
    x = input_of(rank, device)
    for kind, options in product(
        ("zeros", "scale"), ({}, {"planned": True}, {"ranks_per_voter": 2})
    ):
        with DefectiveCollectives(0, "byzccl", kind=kind, min_elements=1) as link:
            communicator = byzccl.Communicator(
                algorithm="sketched", integrity="none", device=device, **options
            )
            right = own_results(communicator, x)
            link.rate = rank == BAD
            assert all(ranks_with_errors(own_results(communicator, x), right)), (kind, options)
        assert torch.equal(own_results(communicator, x), right)
