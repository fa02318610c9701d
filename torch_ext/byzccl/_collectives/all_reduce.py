# SPDX-License-Identifier: MIT
"""Robust collectives in the style of torch.distributed."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import lru_cache
from typing import Any

import torch
import torch.distributed as dist
from typing_extensions import Unpack

from byzccl import _C
from byzccl._base.arguments import (
    dense_of,
    group_of,
    integer_of,
    is_no_member,
    text_of,
    warn_of_no_member,
)
from byzccl._base.operands import contiguous, needs_operator, undistributed_of
from byzccl._base.timeouts import in_seconds
from byzccl._base.votes import flag_of, number_of
from byzccl._collectives import jobs
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.pending import Finished, Pending
from byzccl._collectives.reduction_sequence import reduce_without_lost
from byzccl._rules.rule import RuleLike, core_rule, rule_text
from byzccl._torch.c10d import is_fake
from byzccl._torch.compiler import break_graph, is_recorded, outside_compiler
from byzccl._torch.tensors import is_transformed
from byzccl.errors import InvalidArgument, TransportError
from byzccl.options import (
    AllReduceKeywords,
    CommunicatorOptions,
    OperatorKeywords,
    core_ranks_per_voter,
    shows,
)

# There is one communicator for each combination of group, options, device and `survive`. A
# communicator holds no reference to its group, so it is destroyed with the group.
_Key = tuple[CommunicatorOptions, torch.device, bool]
_cache: weakref.WeakKeyDictionary[dist.ProcessGroup, dict[_Key, Communicator]] = (
    weakref.WeakKeyDictionary()
)

_OF_OPERATOR = tuple(OperatorKeywords.__annotations__)
_CONSTANTS = (int, float, str, timedelta, type(None))
_Conversions = Mapping[str, Callable[[Any, str], object]]
_OF_COMMUNICATOR: _Conversions = {
    "against": text_of, "algorithm": text_of, "integrity": text_of, "audit_rate": number_of,
    "sketch_seed": integer_of, "survive": flag_of, "planned": flag_of,
    "timeout": lambda value, _: in_seconds(value),
    "ranks_per_voter": lambda value, _: core_ranks_per_voter(value),
}  # fmt: skip
_OF_VOTE: _Conversions = {
    "weights": number_of, "participating": flag_of, "weight_cap": number_of, "enforce": flag_of
}  # fmt: skip
_NO_KEYWORDS = _C.DirectKeywords()
_NOT_IN_GRAPH = (
    "byzccl.all_reduce cannot be part of a graph with async_op, enforce=False, a tensor that "
    "requires a gradient, or a keyword that is not a constant. Use byzccl.functional.all_reduce, "
    "or make the call outside of the compiled function."
)
_NOT_FOR_OPERATOR = (
    "byzccl.all_reduce takes neither enforce=False nor a keyword that is not a constant if the "
    "call is traced, exported or transformed, or if it has a wrapper tensor"
)


def communicator_of(
    group: dist.ProcessGroup,
    device: torch.device,
    options: CommunicatorOptions | None = None,
    survive: bool = False,
) -> Communicator:
    """Returns the communicator that all_reduce uses for `group`, `device` and these options.

    The first call with each combination creates the communicator, which is a collective operation.
    """
    if device.type != "cuda":  # the CPU communicator reports an unsupported device to all ranks
        device = torch.device("cpu")
    options = options or CommunicatorOptions()
    options = options._for_group(group)
    key = (options, device, survive)
    of_group = _cache.get(group, {})
    if key not in of_group:
        made = Communicator(group, device=device, **vars(options))
        if survive:
            jobs.survive(made, group)
        of_group = _cache.setdefault(group, {})
        of_group[key] = made
    failure = of_group[key].failure
    if failure is not None:
        raise TransportError(
            "this group's communicator has failed before. If all its ranks are alive, let each "
            "call byzccl.forget(group) and go on; else make a new group of the others. "
            f"It failed with: {failure}",
            failure.suspects,
            failure.contested,
        )
    return of_group[key]


def _connect(
    group: dist.ProcessGroup, device: torch.device, options: Mapping[str, Any], survive: bool
) -> Communicator | None:
    """Gives the kernel of the operators its communicator (bindings/direct_call.cpp)."""
    if group not in _cache and is_fake(group):
        return None
    return communicator_of(group, device, CommunicatorOptions(**options), survive)


def forget(group: dist.ProcessGroup | None = None) -> None:
    """Closes the communicators that all_reduce caches for `group` (None: the default group).

    Use it after a TransportError whose cause is gone, such as a straggler: every rank of the group
    calls it, and the next all_reduce creates a new communicator. Calls that are still in flight
    fail. It does nothing for a group on which all_reduce was never called.
    """
    for communicator in _cache.pop(group_of(group), {}).values():
        communicator._close(is_orderly=False)


def device_of(tensor: object, group: dist.ProcessGroup) -> torch.device:
    """Returns the device of the communicator to use for `tensor`.

    If `tensor` is not a tensor, this is the device of the group's newest communicator, because the
    other ranks wait there and must receive the error.
    """
    if isinstance(tensor, torch.Tensor):
        return tensor.device
    devices = [device for _, device, _ in _cache.get(group, {})]
    return devices[-1] if devices else torch.device("cpu")


def check_names(function: str, taken: type, keywords: Mapping[str, Any]) -> None:
    """Raises TypeError for a keyword that is not one of `taken`."""
    for name in keywords:
        if name not in taken.__annotations__:
            raise TypeError(f"{function}() got an unexpected keyword argument '{name}'")


def _converted(keywords: Mapping[str, Any], conversions: _Conversions) -> dict[str, Any]:
    """Returns some keywords with the types that the core takes. Raises InvalidArgument."""
    given = ((name, x) for name, x in keywords.items() if x is not None and name in conversions)
    return {name: conversions[name](value, name) for name, value in given}


def checked_keywords(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the keywords as the operators take them. Raises InvalidArgument."""
    return _converted(keywords, _OF_COMMUNICATOR) | _converted(keywords, _OF_VOTE)


def traced_keywords(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Like checked_keywords(), in a graph, where the operator's schema checks the types."""
    given = {name: value for name, value in keywords.items() if value is not None}
    if "timeout" in given:
        given["timeout"] = in_seconds(given["timeout"])
    if "ranks_per_voter" in given:
        given["ranks_per_voter"] = core_ranks_per_voter(given["ranks_per_voter"])
    return given


def _operator_keywords(keywords: Mapping[str, Any]) -> dict[str, Any] | None:
    """Converts keywords for torch.ops.byzccl.all_reduce. Returns None if it cannot take them."""
    given = {name: x for name, x in keywords.items() if not (name == "enforce" and x is True)}
    for name, value in given.items():
        if name not in _OF_OPERATOR or not isinstance(value, _CONSTANTS):
            return None
    return traced_keywords(given)


@lru_cache(maxsize=64, typed=True)
def _constant_keywords(**keywords: Any) -> _C.DirectKeywords:
    return _C.DirectKeywords(**checked_keywords(keywords))


def _core_keywords(keywords: Mapping[str, Any]) -> _C.DirectKeywords:
    if not keywords:
        return _NO_KEYWORDS
    if all(isinstance(value, _CONSTANTS) for value in keywords.values()):
        return _constant_keywords(**keywords)
    return _C.DirectKeywords(**checked_keywords(keywords))


def text_of_rule(rule: RuleLike | None, keywords: Mapping[str, Any]) -> str | None:
    """Returns the rule's text, or None for that of `against`. Raises InvalidArgument."""
    return None if rule is None and keywords.get("against") is not None else rule_text(rule)


def report_to_others(
    error: InvalidArgument, tensor: object, group: dist.ProcessGroup, keywords: Mapping[str, Any]
) -> None:
    """Takes the place of a call that has invalid arguments, so that the others do not wait.

    While a graph is recorded, no other rank need be waiting for this call. It raises
    InvalidArgument if the keywords do not say on which communicator they wait.
    """
    if not is_recorded():
        options = _C.DirectKeywords(**_converted(keywords, _OF_COMMUNICATOR))
        _C.refuse_direct_call(str(error), group, options, device_of(tensor, group))


@shows(AllReduceKeywords)
def all_reduce(
    tensor: torch.Tensor,
    rule: RuleLike | None = None,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    *,
    previous: torch.Tensor | None = None,
    **keywords: Unpack[AllReduceKeywords],
) -> Pending | None:
    """Replaces `tensor` by the aggregate of all ranks' tensors, bitwise identical on every rank.

    It works like torch.distributed.all_reduce: in place, returning None, or with `async_op` a
    handle with wait(), is_completed() and get_future(). A rank outside the group gets a warning and
    None. A rule takes the real and the imaginary part of a complex element as two coordinates.

    The call becomes byzccl.functional.all_reduce and a copy if it is compiled, traced, exported or
    transformed by torch.func, or if `tensor` is a wrapper subclass. It then blocks and has no
    report; torch.compile ends its graph at a call with `async_op`. A DTensor is refused: pass its
    to_local(). In a group with torch's backend "fake", the call leaves `tensor` unchanged.

    Give a `rule`, `against` or both. byzccl.options describes the keywords. Calls with the same
    CommunicatorOptions share a communicator. The first such call creates it, which is a collective
    operation. `survive` cannot be combined with `async_op` or `previous`. With `enforce=False`,
    pass `async_op` and read the handle's report().

    A CUDA tensor is read in the order of the current stream and is sent over NCCL, whatever the
    group's backend is. The call, or wait(), returns once the work is enqueued; the current stream
    is ordered after it. A repeated call usually has a plan, and then does not wait for the other
    ranks (docs/guide/gpus.md). With `planned=True`, a CUDA graph can capture it.

    Raises InvalidArgument or MismatchError (ValueErrors), WrongResultError, and TransportError (a
    RuntimeError that lists the blamed ranks in `suspects`). docs/reference/errors.md says which of
    them leave the group usable.

    Args:
        previous: centered_clipping only: the rule's output of the previous step. It must be the
            same on all ranks and must not overlap `tensor`.
    """
    if torch.compiler.is_dynamo_compiling() and not is_no_member(group):
        given = _operator_keywords(keywords)
        is_tracked = tensor.requires_grad and torch.is_grad_enabled()
        if given is not None and not async_op and not is_tracked:
            text, name = text_of_rule(rule, keywords), group_of(group).group_name
            tensor.copy_(torch.ops.byzccl.all_reduce(tensor, text, name, previous, **given))
            return None
        break_graph(_NOT_IN_GRAPH)
        return _uncompiled(
            tensor, rule, group=group, async_op=async_op, previous=previous, **keywords
        )
    check_names("all_reduce", AllReduceKeywords, keywords)
    if is_no_member(group):
        warn_of_no_member("byzccl.all_reduce")
        return None
    member = group_of(group)
    if needs_operator(tensor) or (previous is not None and needs_operator(previous)):
        _reduce_by_operator(tensor, rule, member, previous, keywords)
        return Finished(tensor) if async_op else None
    try:
        text, core = text_of_rule(rule, keywords), _core_keywords(keywords)
    except InvalidArgument as error:
        report_to_others(error, tensor, member, keywords)
        raise
    is_plain = type(tensor) is torch.Tensor and contiguous(tensor) is tensor
    if is_plain and previous is None and not async_op:
        _C.all_reduce_in_place(tensor, text, member, core)
        return None
    return _reduce_by_communicator(tensor, text, member, async_op, previous, core)


def _reduce_by_operator(
    tensor: torch.Tensor,
    rule: RuleLike | None,
    group: dist.ProcessGroup,
    previous: torch.Tensor | None,
    keywords: Mapping[str, Any],
) -> None:
    """Makes the call where torch's dispatcher sees it."""
    try:
        text, given = text_of_rule(rule, keywords), _operator_keywords(keywords)
        check_operands(tensor, previous)
        if given is None:
            raise InvalidArgument(_NOT_FOR_OPERATOR)
    except InvalidArgument as error:
        report_to_others(error, tensor, group, keywords)
        raise
    # As with torch's call, autograd does not see the write.
    target = tensor.detach() if tensor.requires_grad or is_transformed(tensor) else tensor
    before = None if previous is None else previous.detach()
    target.copy_(torch.ops.byzccl.all_reduce(target, text, group.group_name, before, **given))


def check_operands(tensor: object, previous: object) -> None:
    """Raises InvalidArgument unless the operator can take these tensors."""
    device = dense_of(undistributed_of(tensor, "tensor"), "tensor").device
    if previous is not None:
        other = dense_of(undistributed_of(previous, "previous"), "previous").device
        if other != device:
            raise InvalidArgument(f"previous must be on the tensor's device, {device}, got {other}")


def _reduce_by_communicator(
    tensor: torch.Tensor,
    text: str | None,
    group: dist.ProcessGroup,
    async_op: bool,
    previous: torch.Tensor | None,
    keywords: _C.DirectKeywords,
) -> Pending | None:
    """Makes a call that needs a handle, or whose tensors Python must prepare."""
    device = device_of(tensor, group)
    communicator, rule, ballot = _C.resolve_direct_call(text, group, keywords, device)
    if communicator is None:
        check_operands(tensor, previous)
        return Finished(tensor) if async_op else None
    if communicator.survives:
        with communicator._given():
            _C.check_training(
                core_rule(rule),
                survives=True,
                has_previous=previous is not None,
                is_async=bool(async_op),
            )
        reduce_without_lost(communicator, tensor, rule, ballot)
        return None
    pending: Pending = communicator._all_reduce(tensor, rule, previous, ballot)
    if async_op:
        return pending
    pending.wait()
    return None


_uncompiled: Callable[..., Pending | None] = outside_compiler(all_reduce)
"""After a graph break, the compiler would go on to trace the call, and fail on the group."""
