# SPDX-License-Identifier: MIT
"""The error for a version of torch or of a framework that lacks a private name."""

import sys
from contextlib import suppress
from importlib import metadata
from operator import attrgetter
from pkgutil import resolve_name

from torch.torch_version import TorchVersion

from byzccl.errors import InvalidArgument

OLDEST = {
    "torch": "2.11.0",
    "lightning": "2.6.6",
    "accelerate": "1.15.0",
    "transformers": "5.17.0",
    "deepspeed": "0.20.4",
    "megatron-core": "0.16.1",
    "torchft": "0.2.0",
    "torchtitan": "0.2.2",
    "flwr": "1.47.0",
}
"""The oldest version of each package that is tested."""


class UnsupportedVersion(InvalidArgument, ImportError):
    """It is raised by an import, or by the call that sets a feature up."""


def require(owner: object, names: str, package: str = "torch") -> None:
    """Raises UnsupportedVersion, which lists the `names` that are missing.

    White space separates the names. Each is a path of attributes from `owner`, or "module:path".
    """
    if missing := [name for name in names.split() if not _exists(owner, name)]:
        name = getattr(owner, "__name__", type(owner).__name__)
        raise unsupported_version(package, f"{name} lacks {', '.join(missing)}")


def unsupported_version(package: str, lack: str) -> UnsupportedVersion:
    """Returns the error, which says whether that package or byzccl is too old."""
    try:  # The module's own version also names the build, such as +cu132.
        installed = getattr(sys.modules.get(package), "__version__", 0) or metadata.version(package)
    except metadata.PackageNotFoundError:
        return UnsupportedVersion(f"byzccl does not support this {package}, because {lack}")
    oldest = OLDEST.get(package, "0")
    if TorchVersion(installed) < oldest:
        return UnsupportedVersion(
            f"{package} {installed} is too old for byzccl, because {lack}. Upgrade it to {oldest} "
            "or later"
        )
    return UnsupportedVersion(
        f"byzccl does not support {package} {installed}, because {lack}. Upgrade byzccl, or "
        f"install a version of {package} that its manual names"
    )


def _exists(owner: object, name: str) -> bool:
    with suppress(AttributeError, ImportError):
        resolve_name(name) if ":" in name else attrgetter(name)(owner)
        return True
    return False
