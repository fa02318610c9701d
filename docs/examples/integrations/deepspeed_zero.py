# SPDX-License-Identifier: MIT
"""DeepSpeed's ZeRO-3 with four ranks, one of which computes wrong gradients.

torchrun --nproc-per-node 4 docs/examples/integrations/deepspeed_zero.py
"""

import deepspeed
import torch

from byzccl.integrations.deepspeed import robustify

BYZANTINE = 3
CONFIG = {
    "train_micro_batch_size_per_gpu": 16,
    "gradient_clipping": 0,
    "zero_allow_untested_optimizer": True,
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 1000},
}


def main() -> None:
    torch.manual_seed(0)
    net = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    engine, *_ = deepspeed.initialize(model=net, optimizer=optimizer, config=CONFIG)
    robust = robustify(engine)

    torch.manual_seed(engine.global_rank)
    for _ in range(32):
        x = torch.randn(16, 8).to(engine.device)
        loss = (engine(x) - x.sum(1, keepdim=True)).square().mean()
        engine.backward(-10 * loss if engine.global_rank == BYZANTINE else loss)
        engine.step()
    with deepspeed.zero.GatheredParameters(net.weight):
        if engine.global_rank == 0:
            print(f"weights {net.weight.tolist()}")  # all of them should be 1
            print(f"suspects: {[record.rank for record in robust.suspects()]}")


if __name__ == "__main__":
    main()
