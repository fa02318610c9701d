# SPDX-License-Identifier: MIT
"""The filters with which a worker of synchronous ByzSGD checks a model from a single server.

The formulas are those of the authors' programs (LPD-EPFL/Garfield, byzWorker.py), which compute
both filters and enforce neither; here a model that fails one is not used.
"""

from __future__ import annotations

import math
from collections import deque

import torch

from byzccl.lab.experiment import Experiment

KEPT = 50
"""The number of recent quotients that the Lipschitz filter keeps."""


def is_gather(e: Experiment, step: int) -> bool:
    """Whether the models of `step` are those that a contraction has just brought together."""
    return step == 0 or bool(e.gather_every and step % e.gather_every == 0)


class Filters:
    """One worker's filters and their state during a run."""

    def __init__(self, e: Experiment, start: torch.Tensor) -> None:
        self.e = e
        self.speculative = start.clone()
        """The model if only this worker's gradients counted since the last gather."""
        self.model: torch.Tensor | None = None
        self.gradient: torch.Tensor | None = None
        self.quotients: deque[float] = deque(maxlen=KEPT)

    def is_near(self, model: torch.Tensor, step: int) -> bool:
        """Outliers: ||speculative - model|| <= lr ||g|| ((3T+2)(n_w-f_w) / (4 f_w) + 2 (t mod T)).

        g is the last gradient. If the declared f is 0 or there is no gradient yet, every finite
        model passes.
        """
        e = self.e
        if e.declared_f == 0 or self.gradient is None:
            return bool(torch.isfinite(model).all())
        period = e.gather_every or e.steps
        far = (3 * period + 2) * (e.workers - e.declared_f) / (4 * e.declared_f)
        bound = e.lr_at(step) * float(self.gradient.norm()) * (far + 2 * (step % period))
        return float((self.speculative - model).norm()) <= bound

    def is_smooth(self, model: torch.Tensor, gradient: torch.Tensor) -> bool:
        """The Lipschitz filter, on the quotient ||g - g'|| / ||x - x'||.

        g' and x' are the previous step's gradient and model. The quotient must be at most the (n_ps
        - f_ps) / n_ps quantile of the recent quotients.
        """
        quotient = self._quotient(model, gradient)
        if not math.isfinite(quotient):
            return False
        if len(self.quotients) < 2:
            return True
        e = self.e
        share = (e.servers - e.declared_f_servers) / e.servers
        seen = torch.tensor(list(self.quotients), dtype=torch.float64)
        return quotient <= float(torch.quantile(seen, share))

    def accept(self, model: torch.Tensor, gradient: torch.Tensor, step: int) -> None:
        """Records that the worker continues from `model`, where its gradient is `gradient`."""
        quotient = self._quotient(model, gradient)
        if self.model is not None and math.isfinite(quotient):
            self.quotients.append(quotient)
        self.model, self.gradient = model, gradient
        base = model if is_gather(self.e, step) else self.speculative
        self.speculative = base - self.e.lr_at(step) * gradient

    def _quotient(self, model: torch.Tensor, gradient: torch.Tensor) -> float:
        if self.model is None or self.gradient is None:
            return 0.0
        moved = float((model - self.model).norm())
        changed = float((gradient - self.gradient).norm())
        return changed / moved if moved > 0 else (0.0 if changed == 0 else math.inf)
