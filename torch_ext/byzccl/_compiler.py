# SPDX-License-Identifier: MIT
"""The parts of torch.compiler that byzccl needs, without an import of torch._dynamo.

That import takes half as long as torch's own, and more than 100 MB.
"""

import sys
from collections.abc import Callable
from typing import Any, TypeVar

from torch._compile import _disable_dynamo

_Function = TypeVar("_Function", bound=Callable[..., Any])

outside_compiler = _disable_dynamo
"""Like torch.compiler.disable. The import happens when the function is first called."""


def constant_in_compiler(function: _Function) -> _Function:
    """Like torch.compiler.assume_constant_result, which sets the same attribute."""
    vars(function)["_dynamo_marked_constant"] = True
    return function


def has_compiled() -> bool:
    """Returns whether torch.compile has produced a graph in this process."""
    utils = sys.modules.get("torch._dynamo.utils")
    return utils is not None and utils.counters["stats"]["unique_graphs"] > 0
