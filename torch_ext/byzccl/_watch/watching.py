# SPDX-License-Identifier: MIT
"""byzccl.watch(), which configures the monitoring of a robustified model's ranks."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Protocol

from byzccl import _C
from byzccl._compatibility import WrongType
from byzccl._inputs.arguments import count_of, integer_of, text_of, type_name
from byzccl._messages import warn_in_python
from byzccl._training import capture
from byzccl._watch.rank_watch import Watch
from byzccl._watch.rule_traits import blindness, measures_ranks
from byzccl._watch.suspicion import Limits, RankRecord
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
    policy: str = "warn",
    on_exceed: str = "raise",
    threshold: float = 9.0,
    k: int = 3,
    m: int = 20,
    measure_every: int = 0,
    on_suspect: Callable[[RankRecord], object] | None = None,
) -> Watch:
    """Configures how bad ranks are detected, how they are reported, and what is done about them.

    `robust` is what robustify returned. It is watched from the start with the defaults, except that
    `on_exceed` is "warn". This call replaces that watch; use the same settings on every rank.

    A rank becomes a suspect if its gradient is not finite, or if its reach exceeds `threshold` M in
    `k` of the last `m` steps. The reach is a rank's squared distance from most others, and M is the
    typical reach (docs/rules.md, section 1), so 9 means three times the usual distance. The rank
    stays a suspect until it has been healthy for m steps. A weight of 0 does not make a suspect:
    krum leaves out all ranks but one. docs/reference/outliers.md has the other causes. Rank 0 logs
    a warning for each new suspect to the logger "byzccl":

        [suspect-rank] step 1042: rank 5 (node-17 GPU-ab12cd34) is 41 times farther out than most,
        3rd time in 20 steps, and deviates most in blocks.7.mlp.weight. Action taken: ...

    Args:
        log: a file to which rank 0 appends one JSON object for each step and for each suspect.
            `python -m byzccl top FILE` and `python -m byzccl report FILE` show it. If rank 0 is
            lost, the lowest surviving rank continues the file. The default is robustify's `log`.
        policy: "warn" only logs the suspect. "ignore" leaves the suspect's gradient out from the
            next step on, until `Watch.release(rank)`. "raise" raises SuspectError.
        on_exceed: what happens if there are more suspects than the rule tolerates. With "raise",
            every later forward pass raises SuspectError on every rank. Under the policy "warn" a
            suspect counts only after m / 2 consecutive outlier steps (at least `k`) with finite
            gradients. "warn" logs a warning instead; it needs the policy "warn".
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
        raise WrongType(f"robust must be the result of robustify, got {type_name(robust)}")
    if log is not None and not isinstance(log, (str, os.PathLike)):
        raise WrongType(f"log must be a path or None, got {type_name(log)}")
    limits = _limits(threshold, k, m)
    every = count_of(measure_every, "measure_every")
    _C.check_policy(text_of(policy, "policy"), robust.rule)
    if text_of(on_exceed, "on_exceed") not in ("raise", "warn"):
        raise InvalidArgument(f'on_exceed must be "raise" or "warn", got {on_exceed!r}')
    if on_exceed == "warn" and policy != "warn":
        raise InvalidArgument(f'on_exceed="warn" needs the policy "warn", got {policy!r}')
    _C.check_training(enforces=robust.enforce, ignores_suspects=policy == "ignore")
    if on_suspect is not None and not callable(on_suspect):
        raise WrongType(f"on_suspect must be callable, got {type_name(on_suspect)}")
    old = robust.watch
    _C.check_training(has_subgroups=old.voters.subgroups > 1, watch_acts=on_exceed == "raise")
    if old._job.is_replayed:
        capture.check_watch(policy, on_exceed, every)
    n = len(old.voters.compared())
    if every == 0 and not measures_ranks(robust.rule, n):
        warn_in_python(blindness(robust.rule), UserWarning, stacklevel=2)
    log = old._job.monitor.settings.log if log is None else log
    old._close_for_restart()
    new = Watch(
        robust, old.source, old.voters,
        limits=limits, policy=policy, on_exceed=on_exceed, log=log, on_suspect=on_suspect,
    )  # fmt: skip
    new._take_over(old, every, robust.rule)
    robust.watch = new
    return new


def _limits(threshold: float, k: int, m: int) -> Limits:
    try:
        threshold = float(threshold)
    except (TypeError, ValueError, OverflowError, RuntimeError):
        raise WrongType(f"threshold must be a float, got {type_name(threshold)}") from None
    limits = Limits(threshold, integer_of(k, "k"), integer_of(m, "m"))
    _C.check_limits(limits)
    return limits
