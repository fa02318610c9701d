# SPDX-License-Identifier: MIT
"""The layout of a model under tensor parallelism, beside DDP, FSDP2 or HSDP.

The ranks of a tensor-parallel group share one vote, and the communicator's `parts` adds distances
over them. It needs disjoint parts of equal size, so a parameter of which they all hold a copy must
count only once. DDP and FSDP arrange that differently, because DDP's hook reduces in place.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch
import torch.distributed as dist

from byzccl._training.refusals import unsupported

if TYPE_CHECKING:
    from torch.distributed.tensor import Placement

_TOLERANCE = 0.1
"""Copies of a gradient may differ by this share of its norm, as kernels may be nondeterministic."""

_NOISE = 0.01
"""They may also differ by this share of a typical element of all gradients. Some gradients are only
rounding errors, such as that of the bias of attention keys."""


def is_copy(placement: Placement, owner: str) -> bool:
    """Returns False for a shard. Raises InvalidArgument if it is neither that nor a copy."""
    if placement.is_partial():
        raise unsupported(
            f"a parameter of {owner} is Partial over the tensor-parallel ranks, so their "
            "gradients are neither shards nor copies"
        )
    return placement.is_replicate()


class Share(NamedTuple):
    """This rank's share of one parameter."""

    size: int
    dtype: torch.dtype
    is_copy: bool


def _gather(own: torch.Tensor, group: dist.ProcessGroup) -> torch.Tensor:
    rows = [torch.empty_like(own) for _ in range(group.size())]
    dist.all_gather(rows, own, group)
    return torch.stack(rows)


class Layout:
    """Which ranks share a vote, and how the parameters are split among them."""

    def __init__(
        self,
        shares: Sequence[Share],
        peers: dist.ProcessGroup,
        data_parallel: Sequence[dist.ProcessGroup],
        device: torch.device,
    ) -> None:
        """This is a collective operation. Raises InvalidArgument for an unsupported layout.

        `data_parallel` has this rank's group in each other dimension of the mesh. The voters differ
        in the first one.
        """
        self.peers = peers
        """This rank's tensor-parallel group."""
        self._data_parallel = data_parallel
        common = [(share.size if share.is_copy else None, share.dtype) for share in shares]
        own = [dist.get_rank(), peers.rank(), zlib.crc32(str(common).encode())]
        table = torch.tensor(own, device=device)
        for group in (*reversed(data_parallel), peers):
            table = _gather(table, group)
        ranks, places, checksums = table.cpu().movedim(0, -2).flatten(1, -2).unbind(-1)
        if (places != places[0]).any():
            raise unsupported(
                "with tensor parallelism, DDP must reduce over ranks that hold the same shards: "
                "give it the data-parallel dimension of the mesh as device_mesh"
            )
        if (checksums != checksums[0, 0]).any():
            raise unsupported(
                "the ranks of a tensor-parallel group must have the same parameters, and those "
                "that are not sharded DTensors must have the same size, as they count as copies"
            )
        self.ranks = ranks
        """The global ranks [voters, parts]. The ranks of a column hold the same part."""
        self.sizes = _gather(torch.tensor([s.size for s in shares], device=device), peers).cpu()
        """[peers, parameters] the size of each share on each rank of this rank's group."""

    @torch.no_grad()
    def check_copies(self, gradients: Sequence[torch.Tensor], owner: str) -> None:
        """Raises InvalidArgument on all ranks if a gradient differs among peers in all replicas.

        An error in the program shows in all replicas, but a faulty rank only in its own.
        """
        differences, squares = torch.zeros(2, len(gradients), device=gradients[0].device)
        for i, own in enumerate(gradients):
            first = own.clone(memory_format=torch.contiguous_format)
            dist.broadcast(first, dist.get_global_rank(self.peers, 0), group=self.peers)
            differences[i] = torch.linalg.vector_norm(own - first).float().square()
            squares[i] = torch.linalg.vector_norm(first).float().square()
        sizes = squares.new_tensor([gradient.numel() for gradient in gradients])
        typical = sizes * squares.sum() / sizes.sum()
        differ = (differences > _TOLERANCE**2 * squares + _NOISE**2 * typical).int()
        dist.all_reduce(differ, dist.ReduceOp.MAX, group=self.peers)
        for ranks in self._data_parallel:
            dist.all_reduce(differ, dist.ReduceOp.MIN, group=ranks)
        if differ.any():
            shape = list(gradients[int(differ.argmax())].shape)
            raise unsupported(
                f"parameters of {owner} that are not DTensors on the tensor-parallel mesh count as "
                "copies, but their gradients differ between its ranks; the first has shape "
                f"{shape}. Give them the same values and inputs, or distribute them with "
                "parallelize_module"
            )
