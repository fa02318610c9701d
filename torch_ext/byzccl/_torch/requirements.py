# SPDX-License-Identifier: MIT
"""The error for a version of torch or of a framework that lacks a private name."""

import sys
from contextlib import suppress
from operator import attrgetter
from pkgutil import resolve_name

from byzccl.errors import InvalidArgument


class UnsupportedVersion(InvalidArgument, ImportError):
    """It is raised by an import, or by the call that sets a feature up."""


def require(owner: object, names: str, package: str = "torch") -> None:
    """Raises UnsupportedVersion, which lists the `names` that are missing.

    White space separates the names. Each is a path of attributes from `owner`, or "module:path".
    """
    if missing := [name for name in names.split() if not _exists(owner, name)]:
        version = getattr(sys.modules.get(package), "__version__", None)
        installed = f"{package} {version}" if version else f"this version of {package}"
        raise UnsupportedVersion(
            f"byzccl does not support {installed}, because "
            f"{getattr(owner, '__name__', type(owner).__name__)} lacks {', '.join(missing)}. "
            f"Upgrade byzccl, or install a version of {package} that its manual names"
        )


def _exists(owner: object, name: str) -> bool:
    with suppress(AttributeError, ImportError):
        resolve_name(name) if ":" in name else attrgetter(name)(owner)
        return True
    return False
