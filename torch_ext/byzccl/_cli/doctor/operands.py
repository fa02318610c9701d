# SPDX-License-Identifier: MIT
"""`byzccl doctor --operands`, which runs a failed operator again from its saved operands."""

from __future__ import annotations

import copy
from pathlib import Path

import torch

from byzccl import _C
from byzccl._base.machine import this_machine, with_index
from byzccl._cli.doctor.finding import Finding
from byzccl.errors import InvalidArgument

_VERSION = 1
_MAX_BYTES = 1 << 30


def examine(path: Path, runs: int) -> list[Finding]:
    """Verifies `runs` calls. Operands from a GPU go to the current one, if there is one.

    Raises OSError, and InvalidArgument if the file is not one that verification has saved or its
    operator cannot run here.
    """
    if runs < 1:
        raise InvalidArgument(f"--runs must be positive, got {runs}")
    devices = {torch.device("cpu")}

    def place(storage: torch.UntypedStorage, location: str) -> torch.UntypedStorage:
        if location == "cpu" or not torch.cuda.is_available():
            return storage
        devices.add(with_index(torch.device("cuda")))
        return torch.UntypedStorage(storage.nbytes(), device="cuda").copy_(storage)

    with path.open("rb") as file:
        try:
            saved = torch.load(file, place, weights_only=True)  # type: ignore[arg-type]
            version, name, overload, args, keywords, _, evidence = saved
        except Exception as error:
            raise InvalidArgument(f"{path} is not a file of saved operands") from error
    if not isinstance(version, int) or version != _VERSION:
        raise InvalidArgument(f"{path} has an unknown format version")
    if not _C.is_verifiable(str(name), str(overload)):  # A file must not choose any other code.
        raise InvalidArgument(f"{path} has the operator {name!r}, which is not known here as pure")
    space, _, base = name.partition("::")
    operator = getattr(getattr(getattr(torch.ops, space), base), overload or "default")
    verifier = _C.Verifier(1, _MAX_BYTES, "")
    for run in range(runs):
        own_args, own_keywords = copy.deepcopy((args, keywords))  # It may work in place.
        verifier.begin_step(run)
        try:
            operator(*own_args, **dict(own_keywords))
        except (RuntimeError, TypeError, ValueError, IndexError) as error:
            reason = str(error).partition("\n")[0]
            raise InvalidArgument(f"{name} does not run here: {reason}") from error
        finally:
            verifier.end_step(True)
    found = verifier.operators()
    if not found["verified"]:
        raise InvalidArgument(f"{name} could not be verified here. {found['skip_reason']}")
    errors, device = sum(found["failed"].values()), max(devices, key=str)
    return [
        Finding("operands", "saved error", str(evidence)),
        Finding("operands", "device", f"{device} of {this_machine(device)}"),
        Finding(
            "operands", "wrong results", f"{errors} in {runs:,} verified calls",
            "; ".join(found["evidence"][each] for each in found["failed"]),
            "run the file on another device too; if it passes there, send it to the vendor",
            broken=errors > 0,
        ),
    ]  # fmt: skip
