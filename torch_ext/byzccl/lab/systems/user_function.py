# SPDX-License-Identifier: MIT
"""Calls a rule or an attack that the user has written in Python, and checks its result."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from byzccl.lab import named


class Keywords(NamedTuple):
    """What a function can get besides the vectors."""

    offered: tuple[str, ...]
    # This one costs work, and earlier releases did not pass it. So only a parameter without a
    # default gets it, and functions that pass **kwargs on or use the name otherwise are unaffected.
    on_request: str


RULE_KEYWORDS = Keywords(("f", "step", "own", "previous"), on_request="model")
ATTACK_KEYWORDS = Keywords(("n", "f", "rank", "step", "rule"), on_request="own")


class UserFunction:
    """One node's "module:function" from vectors [k, d] to a vector [d].

    The function gets those of `keywords` that it accepts, and likewise `state`, a dict that lasts
    as long as this object.
    """

    def __init__(self, text: str, keywords: Keywords) -> None:
        """Raises ValueError if there is no such function, or if it needs other arguments."""
        self.text, self.function = text, named.function(text)
        self.state: dict[str, Any] = {}
        offered = [*keywords.offered, "state"]
        try:
            signature = inspect.signature(self.function)
            takes_all = any(p.kind is p.VAR_KEYWORD for p in signature.parameters.values())
            self.accepted = [name for name in offered if takes_all or name in signature.parameters]
            requested = signature.parameters.get(keywords.on_request)
            if requested is not None and _is_required_keyword(signature, requested):
                self.accepted.append(requested.name)
            signature.bind(None, **dict.fromkeys(self.accepted))
        except (TypeError, ValueError) as error:
            names = ", ".join([*offered, keywords.on_request])
            raise ValueError(
                f'"{text}" must take the vectors, and may take {names}: {error}'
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


def _is_required_keyword(signature: inspect.Signature, p: inspect.Parameter) -> bool:
    """The first parameter takes the vectors, whatever its name."""
    is_keyword = p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)
    return is_keyword and p.default is p.empty and p.name != next(iter(signature.parameters))


def _copied(value: object) -> object:
    return value.clone() if isinstance(value, torch.Tensor) else value
