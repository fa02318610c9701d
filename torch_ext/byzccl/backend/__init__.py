# SPDX-License-Identifier: MIT
"""The backend "byzccl" of torch.distributed: it wraps another backend and makes its sums robust."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Backend, BackendConfig, GroupName
from typing_extensions import Unpack

from byzccl import _C
from byzccl._base.arguments import integer_of, text_of, type_name
from byzccl._collectives import launch_order
from byzccl._messages import warn_in_python
from byzccl._rules.rule import RuleLike, core_rule
from byzccl._torch import c10d
from byzccl.errors import InvalidArgument
from byzccl.options import LEAST_MAJORITY, BackendKeywords, CommunicatorOptions, complete, shows

NAME = "byzccl"


COLLECTIVES = ("all_reduce", "reduce", "reduce_scatter")


class Options(_C.BackendOptions):
    """The options (`pg_options`) of a process group on the backend "byzccl".

        dist.init_process_group("cpu:byzccl,cuda:byzccl", pg_options=byzccl.Options("krum(f=2)"))
        dist.new_group(backend="byzccl", pg_options=byzccl.Options("krum(f=2)"))

    In such a group SUM gives n times the aggregate of all ranks' tensors, and AVG the aggregate, if
    the tensors are float16, bfloat16, float32 or float64. The rule selects separately in each call.
    Everything else works as without byzccl.

    The backend recognizes the sums of torch itself. The gradients of DDP and FSDP get the rule, and
    other sums, such as the norms in clip_grad_norm_, are exact. For the rest, see
    `assume_gradients`.

    Args:
        rule: computes the sums. "auto" is guarded_mean with the f of the recipe against faults,
            or with f=1 if the voters are nodes. With None all sums are plain.
        inner: the backends that do everything else, in the notation of torch.distributed. The
            default is "cpu:gloo,cuda:nccl", or "cpu:gloo" without a GPU.
        min_numel: a sum of fewer elements is plain, unless it is a recognized gradient. By default
            this applies only to scalars, such as a loss.
        collectives: the collectives whose sums are robust. The other sums are plain.
        assume_gradients: whether the sums that are not recognized, such as your own calls and
            those of Partial DTensors, get the rule (True) or are exact (False). With None, such a
            sum raises InvalidArgument on the default group. A further group is taken for one of
            gradients, in which only Partial DTensors are exact, and each call site warns once.

    byzccl.options.CommunicatorOptions describes the other keywords. With `ranks_per_voter`, a
    robust reduce or reduce_scatter raises InvalidArgument; `collectives` can make them plain.

    Raises InvalidArgument for an unknown rule or collective, for wrong types, and for an option
    that cannot apply to a process group.
    """

    @shows(BackendKeywords, unsupported=True)
    def __init__(
        self,
        rule: RuleLike | None = "auto",
        *,
        inner: str | None = None,
        min_numel: int = 2,
        collectives: Collection[str] = COLLECTIVES,
        assume_gradients: bool | None = None,
        **keywords: Unpack[BackendKeywords],
    ) -> None:
        given = complete("Options", BackendKeywords, keywords)
        if given["planned"] is None:  # With plans, a group's timeout could no longer change.
            given["planned"] = False
        options = CommunicatorOptions(**given)
        if not isinstance(collectives, Iterable):
            raise InvalidArgument(
                f"collectives must be a list of names, got {type_name(collectives)}"
            )
        names = list(map(str, collectives))
        if isinstance(collectives, str) or not set(names) <= set(COLLECTIVES):
            raise InvalidArgument(
                f"collectives must be some of {', '.join(COLLECTIVES)}, got {collectives!r:.80}"
            )
        if not isinstance(assume_gradients, bool | None):
            raise InvalidArgument(
                f"assume_gradients must be True, False or None, got {type_name(assume_gradients)}"
            )
        self._is_auto, self._ranks_per_voter = rule == "auto", options.ranks_per_voter
        rule = _auto_rule(LEAST_MAJORITY) if self._is_auto else rule
        super().__init__(
            None if rule is None else core_rule(rule),
            integer_of(min_numel, "min_numel"),
            names,
            options._core(),
            assume_gradients,
        )
        self.inner = None if inner is None else text_of(inner, "inner")


def _auto_rule(voters: int) -> str:
    recipe = core_rule(_C.rule_against("faults", max(voters, LEAST_MAJORITY)))
    return f"guarded_mean(f={recipe.terms[0][1]['f']})"


def register() -> None:
    """Registers the backend with torch.distributed. `import byzccl` calls this."""
    Backend.register_backend(NAME, _make, extended_api=True, devices=["cpu", "cuda"])


def _make(opts: c10d.BackendArguments, given: object) -> c10d.BackendBase:
    """Creates a group's backend for torch.distributed. `given` is the group's `pg_options`."""
    import byzccl.backend._sums  # noqa: F401  # This is slow, so it must not wait for the first sum.

    is_default = not opts.global_ranks_in_group
    chosen = _unless_given(is_default) if given is None else given
    if not isinstance(chosen, _C.BackendOptions):
        raise InvalidArgument(f"pg_options must be byzccl.Options, got {type_name(chosen)}")
    rule = None if chosen.rule is None else core_rule(chosen.rule)
    if isinstance(chosen, Options) and chosen._is_auto and isinstance(chosen._ranks_per_voter, int):
        rule = core_rule(_auto_rule(opts.group_size // chosen._ranks_per_voter))
    if rule is not None:
        rule.check_ranks(opts.group_size, chosen.communicator)
    backends = _inner(getattr(chosen, "inner", None))
    if rule is not None and "cuda" in backends and not chosen.communicator.planned:
        launch_order.warn()
    if is_default:  # Gloo needs the ranks for a split.
        opts.global_ranks_in_group = list(range(opts.group_size))
    options = _C.BackendOptions(
        rule, chosen.min_numel, chosen.collectives, chosen.communicator, chosen.assume_gradients
    )
    options.is_default_group = is_default
    c10d.set_timeout(options, opts.timeout)
    options.group_name = GroupName(opts.group_id)
    options.global_ranks_in_group = opts.global_ranks_in_group
    store = opts.store
    made = {}
    for name in sorted(set(backends.values())):
        opts.store = dist.PrefixStore(f"{name}/", store)
        made[name] = c10d.make_backend(name, opts)
    inner = [(device, made[name]) for device, name in backends.items()]
    return _C.make_backend(store, opts.group_rank, opts.group_size, inner, options)


def _unless_given(is_default: bool) -> Options:
    """Returns the options of a group that was created without any.

    Such a group may have inherited the backend from the default group. Then it gets plain sums,
    because a rule could do harm: a tensor-parallel group adds parts of one result, and HSDP sums a
    gradient over two groups, of which only one may use a rule.
    """
    if is_default or NAME not in dist.get_backend_config():
        return Options()
    warn_in_python(
        "this process group has inherited the backend byzccl, but no rule: its sums are plain. "
        "pg_options=byzccl.Options(rule) makes them robust",
        UserWarning,
        stacklevel=2,
    )
    return Options(None)


def _inner(text: str | None) -> dict[str, str]:
    """Returns the name of the inner backend for each type of device."""
    if text is None:
        with_gpu = torch.cuda.is_available() and dist.is_nccl_available()
        text = "cpu:gloo,cuda:nccl" if with_gpu else "cpu:gloo"
    backends = BackendConfig(Backend(text)).get_device_backend_map()
    if NAME in backends.values():
        raise InvalidArgument(f"inner must name other backends than {NAME}, got {text}")
    return {device: str(name) for device, name in backends.items()}
