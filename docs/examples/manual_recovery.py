# SPDX-License-Identifier: MIT
"""Functions to copy into a program that handles a TransportError itself.

docs/guide/recovery.md says when to use them. Most programs need only Rendezvous.train, as in
docs/examples/recover.py.
"""

from datetime import timedelta

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl


def reduce_again(tensor: torch.Tensor, rule: str, group: dist.ProcessGroup) -> None:
    """Call this on every rank of the group, including the one that was late."""
    byzccl.forget(group)  # frees the failed communicator
    byzccl.all_reduce(tensor, rule, group)


def survivors(group: dist.ProcessGroup, suspects: tuple[int, ...]) -> dist.ProcessGroup:
    """Returns a group without the suspects. Adjust samplers and learning rates to its size.

    If another rank fails meanwhile, call this again with both. A rank that had already finished the
    step gets the error in its next call.
    """
    if not suspects or dist.get_rank(group) in suspects:
        raise SystemExit("cannot continue: restart from the last checkpoint")
    ranks = [r for k, r in enumerate(dist.get_process_group_ranks(group)) if k not in suspects]
    # Without local synchronization, new_group would wait for the dead ranks. With it, all
    # survivors must belong to the same number of groups.
    return dist.new_group(ranks, timeout=timedelta(minutes=5), use_local_synchronization=True)


def reduce_without_the_lost(tensor: torch.Tensor, rule: str, group: dist.ProcessGroup):
    """Returns the group to continue with."""
    mine = tensor.clone()  # after a failure the contents of `tensor` are unspecified
    try:
        byzccl.all_reduce(tensor, rule, group)
        return group
    except byzccl.TransportError as error:
        byzccl.forget(group)
        smaller = survivors(group, error.suspects)
    byzccl.all_reduce(tensor.copy_(mine), rule, smaller)
    return smaller


class Replica:
    """A model under DDP that continues in a smaller group when ranks fail."""

    def __init__(self, model: torch.nn.Module, group: dist.ProcessGroup) -> None:
        self.model = model
        self.build(group)

    def build(self, group: dist.ProcessGroup) -> None:
        self.group = group
        self.ddp = DistributedDataParallel(self.model, process_group=group)
        self.robust = byzccl.robustify(self.ddp)

    def backward(self, loss: torch.Tensor) -> bool:
        """Returns False if ranks failed and the group was rebuilt."""
        try:
            loss.backward()
            return True
        except RuntimeError:
            error = self.robust.error
            if not isinstance(error, byzccl.TransportError):
                raise
        del self.ddp, self.robust  # This removes the hooks of the old DDP object.
        self.build(survivors(self.group, error.suspects))
        return False


def train(replica: Replica, optimizer, batches, loss_of, checkpoint: dict) -> None:
    for batch in batches:
        optimizer.zero_grad()
        if replica.backward(loss_of(replica.ddp, batch)):
            optimizer.step()
        else:  # Some survivors may have applied the failed step, so all load the same checkpoint.
            replica.model.load_state_dict(checkpoint["model"])
            optimizer.load_state_dict(checkpoint["optimizer"])


def host_store(port: int) -> dist.TCPStore:
    """Call this in a process that does nothing else and exits last."""
    return dist.TCPStore("0.0.0.0", port, is_master=True, wait_for_workers=False)


def join(host: str, port: int, rank: int, world_size: int) -> None:
    store = dist.TCPStore(host, port, is_master=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world_size)
