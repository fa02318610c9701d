# SPDX-License-Identifier: MIT
"""Accelerate with four replicas, one of which computes wrong gradients.

torchrun --nproc-per-node 4 docs/examples/integrations/accelerate_loop.py
"""

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch.utils.data import DataLoader, TensorDataset

from byzccl.integrations.accelerate import robustify

BYZANTINE = 3


def main() -> None:
    accelerator = Accelerator(cpu=True)
    set_seed(0)
    net = torch.nn.Linear(8, 1)
    x = torch.randn(2048, 8)
    loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=16)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)

    model, optimizer, loader = accelerator.prepare(net, optimizer, loader)
    robust = robustify(accelerator, model)
    for x, y in loader:
        optimizer.zero_grad()
        loss = (model(x) - y).square().mean()
        accelerator.backward(-10 * loss if accelerator.process_index == BYZANTINE else loss)
        optimizer.step()
    if accelerator.is_main_process:
        print(f"weights {net.weight.tolist()}")  # all of them should be 1
        print(f"suspects: {[record.rank for record in robust.suspects()]}")
    accelerator.end_training()


if __name__ == "__main__":
    main()
