# SPDX-License-Identifier: MIT
"""torchtitan 0.4 with verification. Its arguments are those of `-m torchtitan.train`.

torchtitan replays both passes in a CUDA graph, which hides them. So the verified steps run eagerly.
They cannot use the graph's pool, and need the memory of the activations and gradients once more.
The optimizer must stay outside of the graph, as it does by default.

This program follows the source of torchtitan 0.4.0. It needs a GPU, and has not been run on one.
"""

from functools import partial
from typing import Any

from torchtitan.train import main
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine

import byzccl


class VerifiedEngine(TrainingEngine):
    _run_forward_backward: Any

    def _initialize_forward_backward(self) -> None:
        super()._initialize_forward_backward()
        verifier = byzccl.verify(every=100)
        if not self._forward_backward_cuda_graph_enabled:
            return
        defers = self.config.parallelism.fsdp_defer_gradient_reduction
        eager = partial(self._forward_backward_body, defer_fsdp_gradient_reduction=defers)
        graphed = self._run_forward_backward

        def run(*args: Any) -> Any:
            return eager(*args) if verifier.verifies_next_step else graphed(*args)

        self._run_forward_backward = run


if __name__ == "__main__":
    Trainer.engine_cls = VerifiedEngine
    main()
