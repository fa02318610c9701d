# SPDX-License-Identifier: MIT
"""Common ways to use fully_shard, each compared with FSDP's own mean."""

from typing import Any, NamedTuple

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, MixedPrecisionPolicy
from torch.distributed.tensor import Shard
from torch.utils.checkpoint import checkpoint

import byzccl
from shards import Backward, batch, net, once, sharded, train


def without_sync(model: torch.nn.Module, seed: int, step: int) -> None:
    """Gradients of three batches, reduced once."""
    for part in range(3):
        model.set_requires_gradient_sync(part == 2)
        once(model, seed + 10 * part, step)


def reduced_twice(model: torch.nn.Module, seed: int, step: int) -> None:
    once(model, seed, step)
    once(model, seed + 10, step)


def used_twice(model: torch.nn.Module, seed: int, step: int) -> None:
    """Each parameter group is reduced twice in one backward pass."""
    both = model(batch(seed, step)), model(batch(seed + 10, step))
    torch.cat(both).square().mean().backward()


def clipped(model: torch.nn.Module, seed: int, step: int) -> None:
    once(model, seed, step)
    assert torch.nn.utils.clip_grad_norm_(model.parameters(), 0.05).full_tensor() > 0.05


class Recomputed(torch.nn.Module):
    """A layer that keeps no activations."""

    def __init__(self, layer: torch.nn.Module, *, reentrant: bool) -> None:
        super().__init__()
        self.layer = layer
        self.reentrant = reentrant

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = checkpoint(self.layer, x, use_reentrant=self.reentrant)
        return y


class Mode(NamedTuple):
    backward: Backward = once
    options: dict[str, Any] = {}  # noqa: RUF012
    """Keyword arguments for fully_shard."""
    tolerance: float = 1e-5
    """The tolerance for a mean that is summed in a different order."""
    frozen: bool = False
    reentrant: bool | None = None
    """If given, a layer is recomputed in the backward pass."""
    sums: bool = False
    """Whether torch reduces with a sum and then divides, instead of reducing with a mean."""


def dtypes(tolerance: float = 1e-5, **given: torch.dtype) -> Mode:
    return Mode(options={"mp_policy": MixedPrecisionPolicy(**given)}, tolerance=tolerance)


def by_columns(parameter: torch.nn.Parameter) -> Shard | None:
    return Shard(1) if parameter.shape[-1] % 4 == 0 and parameter.ndim > 1 else None


MODES = {
    "plain": Mode(),
    "resharded after the forward pass": Mode(options={"reshard_after_forward": True}),
    "kept after the forward pass": Mode(options={"reshard_after_forward": False}),
    "computed in bfloat16": dtypes(1e-2, param_dtype=torch.bfloat16),
    "reduced in bfloat16": dtypes(1e-2, reduce_dtype=torch.bfloat16),
    "reduced in float16": dtypes(2e-3, reduce_dtype=torch.float16),
    "in both": dtypes(param_dtype=torch.bfloat16, reduce_dtype=torch.float32),
    "by sums": Mode(sums=True),
    "offloaded": Mode(options={"offload_policy": CPUOffloadPolicy(pin_memory=False)}),
    "frozen": Mode(frozen=True),
    "sharded by columns": Mode(options={"shard_placement_fn": by_columns}),
    "several batches, reduced once": Mode(without_sync),
    "reduced twice": Mode(reduced_twice),
    "used twice": Mode(used_twice),
    "clipped": Mode(clipped),
    "recomputed": Mode(reentrant=False),
    "recomputed by a reentrant pass": Mode(reentrant=True),
}


def model_of(mode: Mode, mesh: DeviceMesh | None) -> torch.nn.Module:
    alone = net()
    alone[0].weight.requires_grad_(not mode.frozen)
    if mode.reentrant is not None:
        alone[2] = Recomputed(alone[2], reentrant=mode.reentrant)
    model = sharded(alone, mesh=mesh, **mode.options)
    for module in model.modules():
        if mode.sums and isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)
    return model


def compare(
    name: str, rank: int, mesh: DeviceMesh | None = None, shards: DeviceMesh | None = None
) -> None:
    """Asserts that `mean` matches FSDP. If given, `shards` is the submesh for fully_shard."""
    mode = MODES[name]
    plain = train(model_of(mode, mesh), rank, 2, mode.backward)
    model = model_of(mode, mesh if shards is None else shards)
    if shards is None:
        robust = byzccl.robustify(model, "mean", timeout=20)
    else:
        robust = byzccl.fsdp.robustify(model, "mean", timeout=20, mesh=mesh)
    ours = train(model, rank, 2, mode.backward)
    assert robust.error is None and robust.report() is not None
    torch.testing.assert_close(
        ours, plain, rtol=mode.tolerance, atol=mode.tolerance, msg=lambda said: f"{name}: {said}"
    )
