# SPDX-License-Identifier: MIT
"""Calls a rule or an attack that the user has written in Python, and checks its result."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from byzccl.lab import named

RULE_KEYWORDS = ("f", "step", "own", "previous")
ATTACK_KEYWORDS = ("n", "f", "rank", "step", "rule")


class UserFunction:
    """One node's "module:function" from vectors [k, d] to a vector [d].

    The function gets those of `keywords` that it accepts, and likewise `state`, a dict that lasts
    as long as this object.
    """

    def __init__(self, text: str, keywords: Sequence[str]) -> None:
        """Raises ValueError if there is no such function, or if it needs other arguments."""
        self.text, self.function = text, named.function(text)
        self.state: dict[str, Any] = {}
        offered = [*keywords, "state"]
        try:
            signature = inspect.signature(self.function)
            takes_all = any(p.kind is p.VAR_KEYWORD for p in signature.parameters.values())
            self.accepted = [name for name in offered if takes_all or name in signature.parameters]
            signature.bind(None, **dict.fromkeys(self.accepted))
        except (TypeError, ValueError) as error:
            raise ValueError(
                f'"{text}" must take the vectors, and may take {", ".join(offered)}: {error}'
            ) from None

    def __call__(self, rows: torch.Tensor, seeds: Sequence[int], **known: Any) -> torch.Tensor:
        """The result [d], in the dtype of `rows`. Raises ValueError if the function fails.

        `seeds` seed torch's generator for the call, so that both engines draw the same numbers.
        Tensors are copied in both directions, because the function may change or keep them.
        """
        known["state"] = self.state
        given = {name: _copied(known[name]) for name in self.accepted}
        with torch.random.fork_rng(devices=[]):
            seed = np.random.SeedSequence(seeds).generate_state(1)[0]
            torch.default_generator.manual_seed(int(seed))
            try:
                found = self.function(rows.clone(), **given)
            except Exception as error:
                raise ValueError(f'"{self.text}" raised {type(error).__name__}: {error}') from error
        if isinstance(found, np.ndarray):
            found = torch.from_numpy(found.copy())
        if not isinstance(found, torch.Tensor) or found.shape != rows.shape[1:]:
            got = list(found.shape) if isinstance(found, torch.Tensor) else type(found).__name__
            raise ValueError(f'"{self.text}" must return a tensor [{rows.size(1)}], got {got}')
        return found.detach().to(rows, copy=True)


def _copied(value: object) -> object:
    return value.clone() if isinstance(value, torch.Tensor) else value
