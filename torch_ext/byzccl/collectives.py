# SPDX-License-Identifier: MIT
"""Robust collectives with the manners of torch.distributed."""

from __future__ import annotations

import os
import weakref
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from byzccl import jobs
from byzccl.arguments import group_of, is_no_member, text_of
from byzccl.communicator import Communicator
from byzccl.errors import InvalidArgument, TransportError
from byzccl.exchanges import reduce_without_lost
from byzccl.pending import Pending
from byzccl.rule import RuleLike
from byzccl.survival import check_rule
from byzccl.timeouts import Timeout, resolve
from byzccl.votes import WEIGHT_CAP, ballot, flag_of

# A communicator per group, algorithm, device, timeout, integrity, and whether it outlives lost
# ranks. It holds no reference to its group, and goes with it.
_Key = tuple[str, torch.device, timedelta, str, bool]
_cache: weakref.WeakKeyDictionary[dist.ProcessGroup, dict[_Key, Communicator]] = (
    weakref.WeakKeyDictionary()
)


ALGORITHMS = {
    "sharded": "sends what a plain all-reduce sends, 2 (n-1)/n d; trusts each rank with its shard",
    "ring": "sends (n-1) d; every rank combines by itself, so none is trusted with a shard",
}


def default_algorithm() -> str:
    """The algorithm that all_reduce uses: that of the environment, or "sharded"."""
    return os.environ.get("BYZCCL_ALGORITHM", "sharded")


def communicator_of(
    group: dist.ProcessGroup,
    device: torch.device,
    timeout: Timeout = None,
    integrity: str = "none",
    survive: bool = False,
    algorithm: str | None = None,
) -> Communicator:
    """The communicator that all_reduce uses for `group`, tensors on `device` and these options.

    The first call with each of them meets the other ranks.
    """
    if device.type != "cuda":  # the CPU's communicator says what is wrong with others, to all ranks
        device = torch.device("cpu")
    integrity = text_of(integrity, "integrity")
    key = (algorithm or default_algorithm(), device, resolve(timeout, group), integrity, survive)
    of_group = _cache.setdefault(group, {})
    if key not in of_group:
        made = Communicator(group, key[0], key[2], device=device, integrity=integrity)
        if survive:
            jobs.survive(made, group)
        of_group[key] = made
    failure = of_group[key].failure
    if failure is not None:
        raise TransportError(
            "this group's communicator has failed before. If all its ranks are alive, let each "
            "call byzccl.forget(group) and go on; else make a new group of the others. "
            f"It failed with: {failure}",
            failure.suspects,
        )
    return of_group[key]


def forget(group: dist.ProcessGroup | None = None) -> None:
    """Ends what all_reduce keeps for `group` (None: the default one); its next call begins afresh.

    Use it after a TransportError whose cause is gone, such as a rank that was only late: every rank
    of the group calls it, and then all_reduce again. Calls still under way fail. It does nothing
    for a group that all_reduce was not called on.
    """
    for communicator in _cache.pop(group_of(group), {}).values():
        communicator.close()


def device_of(tensor: object, group: dist.ProcessGroup) -> torch.device:
    """The device of the communicator for `tensor`.

    Of what is no tensor: that of the last call, as the other ranks wait there to hear of it.
    """
    if isinstance(tensor, torch.Tensor):
        return tensor.device
    devices = [device for _, device, *_ in _cache.get(group, {})]
    return devices[-1] if devices else torch.device("cpu")


def all_reduce(
    tensor: torch.Tensor,
    rule: RuleLike,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    *,
    previous: torch.Tensor | None = None,
    timeout: Timeout = None,
    weights: float | None = None,
    participating: bool = True,
    weight_cap: float = WEIGHT_CAP,
    integrity: str = "none",
    survive: bool = False,
) -> Pending | None:
    """Replaces `tensor` by the aggregate of all ranks' tensors, with the same bits on every rank.

    It works like torch.distributed.all_reduce: in place, returning None, or with `async_op` a
    handle with wait() and is_completed(). A rank outside the group gets a warning and None.

    The environment variable BYZCCL_ALGORITHM chooses the algorithm ("sharded" or "ring"); no result
    depends on it.

    A CUDA tensor is taken in the order of the current stream and travels over NCCL, whatever the
    group's backend is. The call, or wait(), returns once all ranks have agreed and the work is
    enqueued; the current stream is ordered after it. A CUDA graph cannot capture it.

    Raises InvalidArgument or MismatchError (ValueErrors) and TransportError (a RuntimeError that
    names the ranks held responsible in `suspects`). docs/reference/errors.md says which of them
    leave the group usable.

    Args:
        timeout: how long a rank may keep the others waiting before they name it: a timedelta or
            seconds; None is the group's own. Give the same on all ranks: the calls with one timeout
            share a communicator, and the first of them meets the other ranks.
        previous: centered_clipping only: its output of the step before, the same on all ranks and
            in memory of its own.
        weights: how many samples or tokens this rank's tensor is the mean of. The rule selects
            without weights; the result is the weighted mean of the selected tensors. With 0 the
            tensor does not participate. Either all ranks give one, or none. Column rules and some
            others take none (docs/rules.md, section 6).
        participating: False if the rule is not to see this rank's tensor, whatever it holds. The
            rank calls all the same, and gets the result. If too few participate for the rule, every
            rank gets InvalidArgument.
        weight_cap: a weight counts as at most this many times the lower median of all, so that no
            rank gains much by a false one. The same on all ranks.
        integrity: "checked" or "audited" finds altered messages and lying ranks, as in
            Communicator. Give the same on all ranks.
        survive: if ranks are lost, the others make the same reduction again without them, and so
            all later ones (docs/guide/recovering.md). The same on all ranks; with a rule that has
            f, without `async_op` and `previous`. On a CUDA device the call then waits for it.
    """
    if is_no_member(group):
        c10d._warn_not_in_group("byzccl.all_reduce")
        return None
    member = group_of(group)
    survive = flag_of(survive, "survive")
    device = device_of(tensor, member)
    communicator = communicator_of(member, device, timeout, integrity, survive)
    if survive:
        with communicator._given():
            check_rule(rule)
            if async_op or previous is not None:
                raise InvalidArgument("survive=True goes without async_op and previous")
            chosen = ballot(weights, participating, weight_cap)
        reduce_without_lost(communicator, tensor, rule, chosen)
        return None
    pending = communicator.all_reduce(
        tensor,
        rule,
        previous,
        weights=weights,
        participating=participating,
        weight_cap=weight_cap,
    )
    if async_op:
        return pending
    pending.wait()
    return None
