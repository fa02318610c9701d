# SPDX-License-Identifier: MIT
r"""torchtitan 0.2 with robust gradients. Its arguments are those of `-m torchtitan.train`.

torchrun --nproc-per-node 8 docs/examples/integrations/torchtitan_train.py --job.config_file FILE \
  --parallelism.data_parallel_replicate_degree 8 --parallelism.data_parallel_shard_degree 1
"""

from typing import Any

from torchtitan.config import JobConfig
from torchtitan.train import Trainer, main

from byzccl.integrations.torchtitan import robustify


class RobustTrainer(Trainer):
    def __init__(self, job_config: JobConfig) -> None:
        super().__init__(job_config)
        self.robust = robustify(self.model_parts)
        # The name of its first parameter tells a pipeline's stage from those of other ranks.
        names = [next(part.named_parameters())[0] for part in self.model_parts]
        self.by_name = dict(zip(names, self.robust, strict=True))

    def state_dict(self) -> dict[str, object]:
        states = {name: robust.state_dict() for name, robust in self.by_name.items()}
        return super().state_dict() | {"byzccl": states}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        for name, robust in self.by_name.items():
            robust.load_state_dict(state_dict["byzccl"][name])


if __name__ == "__main__":
    main(RobustTrainer)
