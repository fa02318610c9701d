# SPDX-License-Identifier: MIT
"""What the caller of a robust sum waits for."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import Work


@dataclass
class Outcome:
    """The outcome that all sums in flight share."""

    is_done: bool = False
    error: Exception | None = None


class Sum(Work):
    """A robust sum in flight. Its selection ends when the caller waits for it."""

    def __init__(
        self, tensors: list[torch.Tensor], outcome: Outcome, finish: Callable[[], object]
    ) -> None:
        super().__init__()
        self._finish = finish
        self._tensors = tensors
        self._outcome = outcome

    def wait(self, timeout: timedelta | None = None) -> bool:
        if not self._outcome.is_done:
            self._finish()
        if self._outcome.error is not None:
            raise self._outcome.error
        return True

    def block_current_stream(self) -> None:
        self.wait()

    def get_future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        try:
            self.wait()
            future.set_result(self._tensors)
        except Exception as error:
            future.set_exception(error)
        return future
