# SPDX-License-Identifier: MIT
"""Wraps the methods of a framework that has no hook for them."""

import functools
from collections.abc import Callable
from typing import Any


def around(owner: object, name: str) -> Callable[[Callable[..., Any]], None]:
    """Makes the decorated function replace `owner.name`, which it gets as its first argument."""
    original = getattr(owner, name)

    def replace_by(wrapper: Callable[..., Any]) -> None:
        @functools.wraps(original)
        def wrapped(*arguments: Any, **keywords: Any) -> Any:
            return wrapper(original, *arguments, **keywords)

        setattr(owner, name, wrapped)

    return replace_by
