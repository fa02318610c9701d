# SPDX-License-Identifier: MIT
"""The options of robust reductions: the default, the type check and the meaning of each.

A new option is a field of CommunicatorOptions or StepOptions, and a key in one of the lists of
keywords below them. Public functions take their keywords from those lists, collect them into these
objects, and pass the objects on. One table says why a list lacks an option.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import timedelta
from functools import cache
from typing import Any, TypeAlias, TypedDict, TypeVar

import torch
import torch.distributed as dist

from byzccl import _C
from byzccl._base.arguments import count_of, integer_of, shortened, text_of
from byzccl._base.may_differ import MayDiffer
from byzccl._base.settings import OnFault
from byzccl._base.timeouts import Timeout, in_milliseconds, resolve
from byzccl._base.variables import variable
from byzccl._base.votes import WEIGHT_CAP, flag_of, number_of
from byzccl.errors import InvalidArgument

LEAST_MAJORITY = 3
"""Fewer ranks cannot outvote a bad one."""

ALGORITHMS = {
    "sharded": "sends what a plain all-reduce sends, 2 (n-1)/n d; trusts each rank with its shard",
    "ring": "sends (n-1) d; every rank combines by itself, so none is trusted with a shard",
    "sketched": "selects on sketches, then runs a plain all-reduce; trusts the code of every rank",
}

RanksPerVoter: TypeAlias = int | str
"""A number of ranks, or "node"."""

_Options = TypeVar("_Options", "CommunicatorOptions", "StepOptions")
_Function = TypeVar("_Function", bound=Callable[..., Any])
_COMPRESSED = {"bf16": torch.bfloat16, "fp16": torch.float16}


def compressed_dtype(compress: str | None) -> torch.dtype | None:
    """Returns the dtype in which gradients are sent, or None for their own dtype.

    Raises InvalidArgument for an unknown name.
    """
    if compress is None:
        return None
    if not isinstance(compress, str) or compress not in _COMPRESSED:
        raise InvalidArgument(f'compress must be "bf16", "fp16" or None, got {compress!r}')
    return _COMPRESSED[compress]


def default_algorithm() -> str:
    """Returns the algorithm of a call that names none: BYZCCL_ALGORITHM, or "sharded"."""
    return variable("BYZCCL_ALGORITHM") or "sharded"


def core_ranks_per_voter(value: object) -> int:
    """Returns `ranks_per_voter` as the core takes it. Raises InvalidArgument."""
    if isinstance(value, str) and value == "node":
        return _C.ranks_of_node
    if isinstance(value, (str, bool)):
        got = shortened(repr(value))
        raise InvalidArgument(f'ranks_per_voter must be an integer or "node", got {got}')
    count = integer_of(value, "ranks_per_voter", 32)
    if count < 1:
        raise InvalidArgument(f"ranks_per_voter must be at least 1, got {count}")
    return count


@dataclass(frozen=True)
class CommunicatorOptions:
    """How vectors are sent between the ranks. Pass the same values on all ranks.

    A value of the wrong type raises InvalidArgument, as does one that cannot apply.
    """

    algorithm: str | None = None
    """"sharded", "ring" or "sketched". If it is not given, the environment variable
    BYZCCL_ALGORITHM chooses, or else a recipe, or else it is "sharded". The first two give bitwise
    identical results.
    "sketched" costs as much as a plain all-reduce, but it takes only rules whose result is
    one weighted sum, and it trusts every rank to run unaltered code."""

    timeout: Timeout = None
    """How long a rank may keep the others waiting before they blame it: a timedelta or seconds, at
    least 1 ms. Longer values are capped at 24.8 days. None means the timeout of the process
    group."""

    integrity: str | None = None
    """With None, the ranks test the result of every reduction (docs/guide/bad_links.md). robustify
    discards a harmful one, and a direct call raises WrongResultError. Any other value replaces that
    test, and "none" turns it off. "checked" detects messages that are altered in transit, and ranks
    that send different results to different ranks. "audited" also detects, eventually, a rank that
    sends the same wrong result to all. The results of healthy ranks do not depend on this
    option."""

    audit_rate: float | None = None
    """For integrity="audited": the share of reductions in which each rank audits another one, from
    0 to 1. None is 0.05."""

    sketch_seed: int | None = None
    """For algorithm="sketched": the seed of the sketches, from 0 to 2^63 - 1, which makes a run
    repeatable. With None the ranks draw a random seed, so that no input can be fitted to the
    sketches, but `against="faults"` uses 0."""

    ranks_per_voter: RanksPerVoter = 1
    """This many consecutive ranks average their vectors and vote as one; n and f of the rule then
    count voters. "node" is the number of ranks on a node: LOCAL_WORLD_SIZE, or else the number with
    the same host name. It applies only to all-reduces, and cannot be combined with `parts`."""

    chunk_bytes: int | None = None
    """The maximum message size in bytes; None selects it automatically. Results do not depend on
    this option."""

    fused: str = "auto"
    """Whether a reduction among the GPUs of one machine runs as one fused kernel on each GPU
    instead of sending messages. With "require", a call that cannot be fused raises InvalidArgument
    on all ranks. "auto" fuses if NVLink connects all GPUs and a self-test passes when the
    communicator is made, unless the environment variable BYZCCL_FUSED is 0. "never" keeps ranks
    from writing to each other's memory. Results do not depend on this option."""

    parts: int = 1
    """The number of consecutive ranks over which each vector is split: rank k holds part k % parts
    of vector k // parts, and n is the number of ranks / parts. The rule measures whole vectors, and
    selects once for all parts. It applies only to all-reduces with the same number of elements on
    every rank."""

    planned: bool | None = None
    """If True, the hosts agree on each distinct call only once. On GPUs a repeated call is then
    launched like one of NCCL, without a message between the hosts. In return, the communicator ends
    if ranks differ in such a call, and `participating=False` needs `weights` or against="faults"
    (docs/guide/gpus.md). On the CPU this option does not make calls any faster. With "sharded",
    guarded_mean and clipped_mean decide for each bucket, as `Report.buckets` shows. It cannot be
    combined with `integrity` or `survive`. With None, a direct call on GPUs has a plan unless that
    could change its bits or refuse it, but the backend "byzccl" has none."""

    max_channels: int | None = None
    """Limits the channels of byzccl's own NCCL communicators, from 1 to 64. Fewer channels take
    less GPU memory, and may be slower (docs/reference/tuning.md). With None, the environment
    variable BYZCCL_MAX_CHANNELS or else the algorithm chooses. It has no effect on the CPU."""

    def __post_init__(self) -> None:
        algorithm = default_algorithm() if self.algorithm is None else self.algorithm
        rate, seed, chunk = self.audit_rate, self.sketch_seed, self.chunk_bytes
        voter = core_ranks_per_voter(self.ranks_per_voter)
        vars(self).update(
            algorithm=text_of(algorithm, "algorithm"),
            integrity=None if self.integrity is None else text_of(self.integrity, "integrity"),
            audit_rate=None if rate is None else number_of(rate, "audit_rate"),
            sketch_seed=None if seed is None else integer_of(seed, "sketch_seed"),
            ranks_per_voter="node" if voter == _C.ranks_of_node else int(voter),
            chunk_bytes=None if chunk is None else integer_of(chunk, "chunk_bytes"),
            fused=text_of(self.fused, "fused"),
            parts=integer_of(self.parts, "parts", 32),
            planned=None if self.planned is None else flag_of(self.planned, "planned"),
        )
        if self.max_channels is not None:
            vars(self)["max_channels"] = channels = integer_of(self.max_channels, "max_channels")
            if not 1 <= channels <= 64:
                raise InvalidArgument(f"max_channels must be from 1 to 64, got {channels}")
        if self.audit_rate is not None:
            if self.integrity != "audited":
                raise InvalidArgument('audit_rate needs integrity="audited": nothing else audits')
            if not 0 <= self.audit_rate <= 1:
                raise InvalidArgument(f"audit_rate must be from 0 to 1, got {self.audit_rate:g}")
        if self.sketch_seed is not None:
            if self.algorithm != "sketched":
                raise InvalidArgument('sketch_seed needs algorithm="sketched": no other has a seed')
            if self.sketch_seed < 0:
                raise InvalidArgument(f"sketch_seed must not be negative, got {self.sketch_seed}")

    @property
    def _is_checked(self) -> bool:
        return self.integrity not in (None, "none")

    def _for_group(self, group: dist.ProcessGroup) -> CommunicatorOptions:
        """Returns these options with the effective timeout in `group`, as a timedelta."""
        return replace(self, timeout=resolve(self.timeout, group))

    def _row_length(self, ranks: int) -> int:
        """Above 1, the ranks connect only along the rows and columns of their mesh or subgroups.

        They then relay each other's headers, which only ranks that trust each other can do.
        """
        if self.algorithm != "sketched" or self._is_checked:
            return 1
        return self.parts * _C.count_subgroups(self._core(), ranks)

    def _core(self) -> _C.CommunicatorOptions:
        """Returns the options as the core takes them. Raises InvalidArgument for unknown names."""
        timeout = None if self.timeout is None else in_milliseconds(self.timeout)
        core = _C.CommunicatorOptions(
            algorithm=self.algorithm or default_algorithm(),
            timeout_ms=None if timeout is None else timeout // timedelta(milliseconds=1),
            integrity="none" if self.integrity is None else self.integrity,
            audit_rate=self.audit_rate,
            sketch_seed=self.sketch_seed,
            ranks_per_voter=core_ranks_per_voter(self.ranks_per_voter),
            chunk_bytes=self.chunk_bytes or 0,
            fused=self.fused,
            parts=self.parts,
            planned=bool(self.planned),
        )
        core.max_channels = self.max_channels or 0
        core.tests_results = self.integrity is None
        core.prefers_plans = self.planned is None and not self._is_checked
        return core


@dataclass(frozen=True)
class StepOptions:
    """What a rank sends in a reduction, and what the result is.

    `weights` and `participating` may differ between ranks; the other options must be the same on
    all ranks. A value of the wrong type raises InvalidArgument.
    """

    weights: float | None = None
    """The number of samples or tokens that this rank's vector averages. The rule selects without
    weights, and the result is the weighted mean of the selected vectors. With 0 the vector does not
    participate. Either all ranks give a weight, or none does; with `integrity`, the majority
    decides. Coordinate-wise rules and some others take no weights (docs/rules.md, section 6)."""

    participating: bool = True
    """False if the rule must ignore this rank's vector, whatever it contains. The rank still makes
    the call, and gets the result. If too few participate for the rule, every rank gets
    InvalidArgument. In a direct call on GPUs, pass it on all ranks or on none."""

    weight_cap: float = WEIGHT_CAP
    """Caps each weight at this many times the lower median of all weights, so that no rank gains
    much from a false weight."""

    enforce: bool = True
    """With False the result is the plain (weighted) mean, outliers and NaN included, and the
    reports say what the rule would have done."""

    survive: bool = False
    """If ranks are lost, the others reconnect and repeat the reduction from the same vectors, and
    run all later reductions without them (docs/guide/recovery.md). The rule must have an f. On a
    CUDA device each reduction then waits for the device."""

    momentum: float = 0.0
    """Under DDP, each rank sends `m = momentum * m + (1 - momentum) * gradient` instead of its
    gradient, so that honest ranks are closer to each other. It comes on top of the optimizer's
    momentum, so turn that off (docs/guide/training.md). Against attackers it replaces `history`."""

    compress: str | None = None
    """Under DDP, "bf16" or "fp16": wider gradients are sent and compared in that dtype, as under
    torch's bf16_compress_hook and fp16_compress_hook. The aggregate is converted back to the
    gradient's dtype."""

    robust_buffers: bool | None = None
    """Under DDP, the model's buffers, such as BatchNorm's running statistics, become the
    coordinate-wise median of all ranks' whenever DDP would broadcast those of rank 0
    (docs/guide/training.md). It is the default against attackers, if DDP broadcasts buffers."""

    against: str | None = None
    """The threat, for which byzccl chooses the rule and every keyword that is not given:
    "faults" for broken hardware, bugs and bad data, or "attackers" for ranks that may run altered
    code (docs/guide/concepts.md). For robustify without a rule, it is "faults". Against faults, a
    step with too few participants for the rule lowers its f, down to their plain mean. A direct
    call keeps no history, so it has the recipe against attackers without its filter."""

    history: bool = False
    """Puts a filter in front of the rule that leaves out up to f ranks whose gradients deviate
    steadily (docs/rules.md, section 11). With the algorithm "sketched" it resists poisoned data,
    but not altered code. It cannot be combined with `planned`, and on a CUDA device each reduction
    then waits for the device."""

    history_seed: int | None = None
    """For `history`: the seed of its sketches, from 0 to 2^63 - 1, which makes a run repeatable.
    With None each rank draws a secret seed, so that no bias can be fitted to the sketches. With
    the algorithm "sketched", it is also the default of `sketch_seed`."""

    discard_non_finite: bool = False
    """If too many ranks have a gradient that is not finite, the result is NaN, which a GradScaler
    needs to see. Under robustify, a gradient that is still not finite when the optimizer steps
    becomes zero, unless False is passed. True also makes the reduction itself return zeros. The
    optimizer still applies its momentum and weight decay."""

    ceiling: float | None = None
    """Both recipes, and `history`, learn to accept outliers that several ranks send, up to this
    many times the usual distance between gradients, at most 1e15. With None, the ceiling begins at
    500 and rises while the mean lacks those outliers, so few jobs need a value."""

    _checks_result: bool = False
    """robustify sets it unless it is given `integrity`."""

    _is_recipe: bool = False
    """Whether `against` has chosen the rule. One that the user names runs as it is defined."""

    @property
    def _lowers_f(self) -> bool:
        return self.against is not None and bool(recipe_against(self.against)["lowers_f"])

    @property
    def _widens(self) -> bool:
        """Whether the step's budget widens."""
        return self._is_recipe and bool(recipe_against(self.against)["widens"])

    def _check_ceiling(self) -> None:
        if self.ceiling is not None and not self.history and not self._widens:
            raise InvalidArgument(
                'ceiling needs the history filter, or against="faults" with its own rule: nothing '
                "else learns to accept outliers"
            )

    def __post_init__(self) -> None:
        if self.against is not None:
            recipe_against(text_of(self.against, "against"))  # It rejects unknown threats.
        compressed_dtype(self.compress)
        vars(self).update(
            weights=None if self.weights is None else number_of(self.weights, "weights"),
            participating=flag_of(self.participating, "participating"),
            weight_cap=number_of(self.weight_cap, "weight_cap"),
            enforce=flag_of(self.enforce, "enforce"),
            survive=flag_of(self.survive, "survive"),
            discard_non_finite=flag_of(self.discard_non_finite, "discard_non_finite"),
            momentum=number_of(self.momentum, "momentum"),
            history=flag_of(self.history, "history"),
        )
        if self.ceiling is not None:
            vars(self)["ceiling"] = ceiling = number_of(self.ceiling, "ceiling")
            low, high = _C.ceiling_range
            if not low <= ceiling <= high:
                raise InvalidArgument(f"ceiling must be from {low:g} to {high:g}, got {ceiling:g}")
        if self.history_seed is not None:
            vars(self)["history_seed"] = count_of(self.history_seed, "history_seed")
            if not self.history:
                raise InvalidArgument("history_seed needs history=True")

    def _new_history(self) -> _C.HistoryFilter | None:
        return _C.HistoryFilter(self.history_seed) if self.history else None

    def _ballot(
        self,
        finds_zeros: bool = False,
        ignored: Sequence[int] = (),
        budget: _C.StepBudget | None = None,
        widens: bool = False,
        history: _C.HistoryFilter | None = None,
    ) -> _C.Ballot:
        ballot = _C.Ballot(
            self.participating,
            self.weights,
            self.weight_cap,
            self.enforce,
            finds_zeros=finds_zeros,
            ignored=ignored,
            lowers_f=self._lowers_f,
            budget=budget,
            widens=widens,
            history=history,
        )
        ballot.checks_result = self._checks_result
        ballot.discards_non_finite = self.discard_non_finite
        ballot.ceiling = self.ceiling
        return ballot


@cache
def recipe_against(threat: str | None) -> Mapping[str, Any]:
    """Returns the core's setting, for the parts that do not depend on the ranks."""
    return _C.resolve_job(LEAST_MAJORITY, against=threat)


class VoteKeywords(TypedDict, total=False):
    """The keywords of one reduction."""

    weights: float | None
    participating: bool
    weight_cap: float
    enforce: bool


class _ProtocolKeywords(TypedDict, total=False):
    """The functions that create a communicator for direct calls take these."""

    integrity: str | None
    audit_rate: float | None
    sketch_seed: int | None
    planned: bool | None


class CommunicatorKeywords(_ProtocolKeywords, total=False):
    """The keywords of Communicator that cannot be positional."""

    fused: str
    max_channels: int | None
    parts: int
    ranks_per_voter: RanksPerVoter


class BackendKeywords(_ProtocolKeywords, total=False):
    """The keywords of byzccl.Options."""

    algorithm: str | None
    ranks_per_voter: RanksPerVoter


class ReduceScatterKeywords(_ProtocolKeywords, total=False):
    """The keywords of byzccl.functional.reduce_scatter."""

    against: str | None
    algorithm: str | None
    timeout: Timeout
    weights: float | None
    participating: bool
    weight_cap: float


class OperatorKeywords(ReduceScatterKeywords, total=False):
    """The keywords of byzccl.functional.all_reduce."""

    ranks_per_voter: RanksPerVoter
    survive: bool


class AllReduceKeywords(OperatorKeywords, total=False):
    """The keywords of byzccl.all_reduce."""

    enforce: bool


class TrainingKeywords(VoteKeywords, total=False):
    """The keywords of robustify for every kind of model."""

    against: str | None
    algorithm: str | None
    integrity: str | None
    audit_rate: float | None
    sketch_seed: int | None
    planned: bool | None
    timeout: Timeout
    fused: str | None
    max_channels: int | None
    history: bool | None
    history_seed: int | None
    discard_non_finite: bool | None
    ceiling: float | None
    verify_every: int | None
    save_operands: str | os.PathLike[str] | None
    may_differ: MayDiffer
    log: str | os.PathLike[str] | None
    exclude_file: str | os.PathLike[str] | None
    on_fault: OnFault | None


class FsdpKeywords(TrainingKeywords, total=False):
    """The keywords of byzccl.fsdp.robustify."""

    probe_every: int


class DdpKeywords(FsdpKeywords, total=False):
    """The keywords of byzccl.ddp.robustify."""

    ranks_per_voter: RanksPerVoter | None
    survive: bool
    momentum: float
    compress: str | None
    robust_buffers: bool | None


_DEFAULTS: dict[str, Any] = {
    field.name: field.default for field in (*fields(CommunicatorOptions), *fields(StepOptions))
} | {
    "verify_every": None,
    "save_operands": None,
    "may_differ": None,
    "probe_every": 0,
    "log": None,
    "exclude_file": None,
    "on_fault": None,
    "mesh": None,
}
_OF_RECIPE = ("fused", "ranks_per_voter", "history", "discard_non_finite")
"""The options whose default in a training job depends on the others. None stands for it."""


def _default_of(name: str, keywords: type) -> Any:
    is_training = "verify_every" in keywords.__annotations__
    return None if is_training and name in _OF_RECIPE else _DEFAULTS[name]


_UNSUPPORTED: dict[type, dict[str, str]] = {
    DdpKeywords: {"mesh": "is for HSDP: DDP reduces over its own process group"},
    FsdpKeywords: {
        "robust_buffers": "is for DDP: under fully_shard no rank sends buffers",
        "compress": "is for DDP: give fully_shard a MixedPrecisionPolicy with reduce_dtype",
        "survive": "is for DDP: under fully_shard a lost rank takes its part of the model along",
        "momentum": "is for DDP: under fully_shard no rank has the memory for a whole gradient",
        "ranks_per_voter": "is for DDP: under HSDP, the ranks of each replica vote as one",
    },
    TrainingKeywords: {
        **dict.fromkeys(
            ("robust_buffers", "compress", "survive", "momentum", "ranks_per_voter", "mesh"),
            "does not apply to {framework}",
        ),
        "probe_every": (
            "does not apply to {framework}: only DDP and FSDP2 can run a probe's extra pass"
        ),
    },
    BackendKeywords: {
        "timeout": "is that of the process group: give it to init_process_group or new_group",
        "max_channels": "is not an option of the backend: set BYZCCL_MAX_CHANNELS",
        "enforce": "needs reports, and the calls of a process group give none",
        "survive": "cannot apply: the inner backend needs all ranks",
        **dict.fromkeys(
            (
                "weights",
                "participating",
                "weight_cap",
                "momentum",
                "compress",
                "robust_buffers",
                "history",
                "history_seed",
                "discard_non_finite",
                "ceiling",
            ),
            "is for robustify: a process group cannot tell gradients from other sums",
        ),
    },
}
"""For each list of keywords, the options that it lacks on purpose, and why."""


def shows(keywords: type, *, unsupported: bool = False) -> Callable[[_Function], _Function]:
    """Makes inspect.signature() and help() list `keywords` in place of a function's `**` parameter.

    With `unsupported` they also show that the function takes other options, to reject them.
    """

    def decorate(function: _Function) -> _Function:
        signature, parameter = inspect.signature(function), inspect.Parameter
        *named, _ = signature.parameters.values()
        named += [
            parameter(
                name,
                parameter.KEYWORD_ONLY,
                default=_default_of(name, keywords),
                annotation=t.__forward_arg__,
            )
            for name, t in keywords.__annotations__.items()
            if name not in signature.parameters
        ]
        if unsupported:
            named.append(parameter("unsupported", parameter.VAR_KEYWORD, annotation="object"))
        vars(function)["__signature__"] = signature.replace(parameters=named)
        return function

    return decorate


def complete(
    function: str, keywords: type, given: Mapping[str, Any], framework: str = ""
) -> dict[str, Any]:
    """Returns the value of each of `keywords`: the one that `function` was given, or the default.

    Raises InvalidArgument for an unsupported option that does not have its default, and TypeError
    for any other name. An adapter gives the name of its `framework` for that message.
    """
    taken, reasons = keywords.__annotations__, _UNSUPPORTED.get(keywords, {})
    for name, value in given.items():
        if name in taken:
            continue
        if name not in reasons:
            raise TypeError(f"{function}() got an unexpected keyword argument '{name}'")
        off = False if name == "robust_buffers" else _DEFAULTS[name]
        is_off = isinstance(value, (int, float, str)) and value == off
        if not (is_off or value is _default_of(name, keywords)):
            raise InvalidArgument(f"{name} {reasons[name].format(framework=framework)}")
    return {name: given.get(name, _default_of(name, keywords)) for name in taken}


def collect(kind: type[_Options], arguments: Mapping[str, Any]) -> _Options:
    """Returns the options of that kind among a function's `arguments`."""
    return kind(**{name: arguments[name] for name in kind.__match_args__ if name in arguments})
