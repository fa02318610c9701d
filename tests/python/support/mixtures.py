# SPDX-License-Identifier: MIT
"""A mixture of experts with uneven routing, for fully_shard."""

from functools import cache

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._functional_collectives import all_to_all_single_autograd as all_to_all
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

WIDTH = 16


@cache
def _mesh(world, sizes):
    names, shape = zip(*sizes, strict=True)
    return init_device_mesh("cpu", shape, mesh_dim_names=names)


def mesh_with(**sizes):
    """Returns the mesh with these dimensions, without connecting its ranks again."""
    return _mesh(dist.group.WORLD, tuple(sizes.items()))


class Mixture(nn.Module):
    """Each rank of `peers` has one expert. The first gets all tokens but the share `rare`."""

    def __init__(self, peers, rare=0.02, outputs=WIDTH):
        super().__init__()
        self.peers, self.rare = peers, rare
        self.first, self.expert = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.last = nn.Linear(WIDTH, outputs)

    def forward(self, x):
        x, n = self.first(x).tanh(), self.peers.size()
        routes = torch.randint(1, n, (len(x),)) * (torch.rand(len(x)) < self.rare)
        order, sent = routes.argsort(), routes.bincount(minlength=n)
        dist.all_to_all_single(received := torch.empty_like(sent), sent, group=self.peers)
        sent, received = sent.tolist(), received.tolist()
        tokens = all_to_all(x[order], received, sent, self.peers).clone()
        answers = all_to_all(self.expert(tokens), sent, received, self.peers)
        return self.last(x + answers[order.argsort()])

    def shard(self, dense, experts, **options):
        fully_shard(self.expert, mesh=experts, **options)
        return fully_shard(self, mesh=dense, **options)
