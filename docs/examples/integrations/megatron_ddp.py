# SPDX-License-Identifier: MIT
"""Megatron-Core's data parallelism with four ranks, one of which computes wrong gradients.

torchrun --nproc-per-node 4 docs/examples/integrations/megatron_ddp.py
"""

import os

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
from megatron.core.transformer import TransformerConfig

from byzccl.integrations.megatron import robustify

BYZANTINE = 3


def main() -> None:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))  # Megatron needs a GPU for each rank.
    device = torch.cuda.current_device()
    dist.init_process_group()
    parallel_state.initialize_model_parallel()
    torch.manual_seed(0)
    net = torch.nn.Linear(8, 1).to(device)
    config = TransformerConfig(num_layers=1, num_attention_heads=1)
    model = DistributedDataParallel(config, DistributedDataParallelConfig(), net)
    robust = robustify(model)

    torch.manual_seed(dist.get_rank())
    for _ in range(32):
        x = torch.randn(16, 8).to(device)
        model.zero_grad_buffer()
        loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
        (-10 * loss if dist.get_rank() == BYZANTINE else loss).backward()
        model.finish_grad_sync()
        for parameter in model.parameters():
            parameter.data -= 0.1 * parameter.main_grad
    if dist.get_rank() == 0:
        print(f"weights {net.weight.tolist()}")  # all of them should be 1
        print(f"suspects: {[record.rank for record in robust.suspects()]}")


if __name__ == "__main__":
    main()
