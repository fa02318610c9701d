# SPDX-License-Identifier: MIT
"""The arguments of both strategies for Lightning."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from byzccl._rules.rule import RuleLike


class Arguments:
    """Each strategy names this __init__, so that its own signature shows the arguments."""

    def __init__(
        self,
        rule: RuleLike | None = None,
        options: Mapping[str, Any] | None = None,
        *,
        against: str | None = None,
        watch: Mapping[str, Any] | None = None,
        **strategy: Any,
    ) -> None:
        """`rule`, `against` and `options` go to robustify, and `watch` to byzccl.watch.

        All other keywords go to Lightning's strategy.
        """
        super().__init__(**strategy)
        self._rule = rule
        self._options = {"against": against, **(options or {})}
        self._watch = watch
