# SPDX-License-Identifier: MIT
"""byzccl.watch(), which configures the monitoring of a robustified model's ranks."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Protocol

from byzccl import _C
from byzccl._base.arguments import count_of, integer_of, text_of, type_name
from byzccl._collectives import capture
from byzccl._messages import warn_in_python
from byzccl._monitor.watch.rank_watch import Watch
from byzccl._monitor.watch.rule_traits import blindness, measures_ranks
from byzccl._monitor.watch.suspicion import Limits, RankRecord
from byzccl.errors import InvalidArgument


class Watched(Protocol):
    """The result of robustify()."""

    watch: Watch

    @property
    def rule(self) -> str: ...
    @property
    def enforce(self) -> bool: ...


def watch(
    robust: Watched,
    *,
    log: str | os.PathLike[str] | None = None,
    policy: str | None = None,
    on_exceed: str | None = None,
    threshold: float | None = None,
    k: int | None = None,
    m: int | None = None,
    measure_every: int | None = None,
    on_suspect: Callable[[RankRecord], object] | None = None,
) -> Watch:
    """Configures how bad ranks are detected, how they are reported, and what is done about them.

    `robust` is what robustify returned, and is watched from the start. This call changes only the
    settings that it is given, and returns `robust.watch`. The records of the ranks stay, unless the
    watch was closed and is opened again. Use the same settings on every rank.

    A rank becomes a suspect if its gradient is not finite, or if its reach exceeds `threshold` M in
    `k` of the last `m` steps. The reach is a rank's squared distance from most others, and M is the
    typical reach (docs/rules.md, section 1), so 9 means three times the usual distance. Initially
    they are 9, 3 and 20. The rank stays a suspect until it has been healthy for m steps. A weight
    of 0 does not make a suspect: krum leaves out all ranks but one. docs/guide/bad_gradients.md has
    the other causes. Rank 0 logs a warning for each new suspect to the logger "byzccl":

        [suspect-rank] step 1042: rank 5 (node-17 GPU-ab12cd34) is 41 times farther out than most,
        3rd time in 20 steps, and deviates most in blocks.7.mlp.weight. Action taken: ...

    Args:
        log: a file to which rank 0 appends one JSON object for each step and for each suspect.
            `python -m byzccl top FILE` and `python -m byzccl report FILE` show it. If rank 0 is
            lost, the lowest surviving rank continues the file. It replaces robustify's `log`.
        policy: "warn", as at first, only logs the suspect. "ignore" leaves its gradient out from
            the next step on, until `Watch.release(rank)`. "raise" raises SuspectError.
        on_exceed: what happens if there are more suspects than the rule tolerates. "warn", as at
            first, logs a warning. With "raise", and under any policy but "warn", every later
            forward pass raises SuspectError on every rank. Under the policy "warn" a suspect counts
            only after m / 2 consecutive outlier steps (at least `k`) with finite gradients.
        measure_every: for rules that measure no distances between ranks, such as median: the
            interval in steps at which copies of the gradients are exchanged to measure them. Such a
            step takes one more all-reduce, and memory for one more gradient. With 0 they are never
            measured, so no outlier can be identified, and a UserWarning says so. `k` and `m` count
            the measured steps.
        on_suspect: called on every rank with each new suspect. Once a CUDA graph has captured a
            step, another thread may call it, and its exceptions are only logged. It must then not
            wait for the device, as `report()` does, while another graph is being captured.

    Raises InvalidArgument for invalid types and values, and for "ignore" with a plain mean or with
    `enforce=False`.
    """
    if not isinstance(getattr(robust, "watch", None), Watch):
        raise InvalidArgument(f"robust must be the result of robustify, got {type_name(robust)}")
    if log is not None and not isinstance(log, (str, os.PathLike)):
        raise InvalidArgument(f"log must be a path or None, got {type_name(log)}")
    current = robust.watch
    limits = _limits(current.limits, threshold, k, m)
    every = current._measure_every
    if measure_every is not None:
        every = count_of(measure_every, "measure_every")
    policy = current.policy if policy is None else text_of(policy, "policy")
    _C.check_policy(policy, robust.rule)
    if on_exceed is None:
        on_exceed = current._on_exceed
    elif text_of(on_exceed, "on_exceed") not in ("raise", "warn"):
        raise InvalidArgument(f'on_exceed must be "raise" or "warn", got {on_exceed!r}')
    elif on_exceed == "warn" and policy != "warn":
        raise InvalidArgument(f'on_exceed="warn" needs the policy "warn", got {policy!r}')
    _C.check_training(enforces=robust.enforce, ignores_suspects=policy == "ignore")
    if on_suspect is not None and not callable(on_suspect):
        raise InvalidArgument(f"on_suspect must be callable, got {type_name(on_suspect)}")
    acts = policy != "warn" or on_exceed == "raise"
    _C.check_training(has_subgroups=current.voters.subgroups > 1, watch_acts=acts)
    if current._job.is_replayed:
        capture.check_watch(policy, on_exceed, every)
    if every == 0 and not measures_ranks(robust.rule, len(current.voters.compared())):
        warn_in_python(blindness(robust.rule), UserWarning, stacklevel=2)
    if current._closed:
        log = current._job.monitor.settings.log if log is None else log
        robust.watch = current = current._successor(robust, robust.rule)
    current._change(limits, policy, on_exceed, every, robust.rule)
    current._has_given_threshold |= threshold is not None
    if on_suspect is not None:
        current._on_suspect = on_suspect
    current._use_log(log)  # It comes last, because it can fail on one rank alone.
    return current


def _limits(old: Limits, threshold: float | None, k: int | None, m: int | None) -> Limits:
    try:
        threshold = old.threshold if threshold is None else float(threshold)
    except (TypeError, ValueError, OverflowError, RuntimeError):
        raise InvalidArgument(f"threshold must be a float, got {type_name(threshold)}") from None
    k, m = old.k if k is None else k, old.m if m is None else m
    limits = Limits(threshold, integer_of(k, "k"), integer_of(m, "m"))
    _C.check_limits(limits)
    return limits
