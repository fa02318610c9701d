# SPDX-License-Identifier: MIT
"""The error for a framework that is not installed."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def needs(package: str) -> Iterator[None]:
    """Wraps a framework's imports, so that an ImportError names the package to install."""
    try:
        yield
    except ImportError as error:
        raise ImportError(
            f"this part of byzccl.integrations needs the package {package}: pip install {package} "
            f"({error})",
            name=error.name,
        ) from error
