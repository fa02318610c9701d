# SPDX-License-Identifier: MIT
"""What verification needs of the operators outside of ATen."""

from typing import Any

import torch

from byzccl._torch.compiler import use_dispatcher


def observe_flash_attn() -> None:
    """Makes flash-attn 2 visible, once it has been imported. Version 3 has operators in C++."""
    for name in ("forward", "backward", "varlen_forward", "varlen_backward"):
        if (packet := getattr(torch.ops.flash_attn, f"_flash_attn_{name}", None)) is not None:
            use_dispatcher(packet)


def outputs_of(packet: Any) -> list[int | str]:
    """Returns the positions of the new tensors among the results, and the written arguments' names.

    They are those of all overloads.
    """
    outputs: list[int | str] = []
    for overload in packet.overloads():
        schema = getattr(packet, overload)._schema
        outputs += (
            position
            for position, result in enumerate(schema.returns)
            if "Tensor" in str(result.type) and not result.is_write
        )
        outputs += (argument.name for argument in schema.arguments if argument.is_write)
    return list(dict.fromkeys(outputs))
