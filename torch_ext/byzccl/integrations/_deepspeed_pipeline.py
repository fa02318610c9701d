# SPDX-License-Identifier: MIT
"""Keeps the tied weights of a DeepSpeed pipeline equal, although its stages select separately."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from byzccl._torch.requirements import require


def uses_tied_gradients_early(engine: Any) -> bool:
    """Returns whether ZeRO takes the norm or the update of a tied weight during its reduction."""
    if not (engine.pipeline_parallelism and engine.zero_optimization()):
        return False
    tied = engine.module.get_tied_weights_and_groups()
    return any(engine.zero_cpu_offload() or getattr(x, "use_muon", False) for x, _ in tied)


@torch.no_grad()
def _add_tied_gradients(engine: Any) -> None:
    if engine.using_bf16_optimizer or not engine.zero_optimization():
        engine._exec_reduce_tied_grads()
        return
    # ZeRO has partitioned the gradients by now, and differently in each stage.
    for weight, stages in engine.module.get_tied_weights_and_groups():
        if weight.requires_grad and hasattr(weight, "get_full_hp_grad"):
            dist.all_reduce(whole := weight.get_full_hp_grad(), group=stages)
            weight.set_full_hp_grad(whole)


def tie_after_reduction(engine: Any) -> None:
    """Adds the stages' gradients of a tied weight after the rule, and not before it.

    The mean is the same in either order. But two stages may select differently from the same
    gradients, and their copies of the weight would then differ for good.
    """
    require(engine, "_INSTRUCTION_MAP _exec_reduce_tied_grads", "deepspeed")
    instructions = engine._INSTRUCTION_MAP
    kinds = {kind.__name__: kind for kind in instructions}

    def reduce_and_tie(own: Any) -> None:
        instructions[kinds["ReduceGrads"]](own)
        _add_tied_gradients(own)

    replaced = {kinds["ReduceTiedGrads"]: lambda _: None, kinds["ReduceGrads"]: reduce_and_tie}
    engine._INSTRUCTION_MAP = instructions | replaced
