# SPDX-License-Identifier: MIT
"""The arguments of both strategies for Lightning."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from byzccl.options import DEFAULT_RULE
from byzccl.rule import RuleLike


class Arguments:
    """tests/released/check.py reads a strategy without its bases, so each names this __init__."""

    def __init__(
        self,
        rule: RuleLike = DEFAULT_RULE,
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
