# SPDX-License-Identifier: MIT
"""Lightning Fabric with four replicas, one of which computes wrong gradients.

torchrun --nproc-per-node 4 docs/examples/integrations/lightning_fabric.py
"""

import torch
from lightning import Fabric
from torch.utils.data import DataLoader, TensorDataset

from byzccl.ddp import robustify

BYZANTINE = 3


def main() -> None:
    fabric = Fabric(accelerator="cpu", devices=4, strategy="ddp")
    fabric.launch()
    fabric.seed_everything(0, verbose=False)
    net = torch.nn.Linear(8, 1)
    x = torch.randn(2048, 8)
    loader = fabric.setup_dataloaders(
        DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=16)
    )
    model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), lr=0.1))
    robust = robustify(model)
    for x, y in loader:
        optimizer.zero_grad()
        loss = (model(x) - y).square().mean()
        fabric.backward(-10 * loss if fabric.global_rank == BYZANTINE else loss)
        optimizer.step()
    if fabric.is_global_zero:
        print(f"weights {net.weight.tolist()}")  # all of them should be 1
        print(f"suspects: {[record.rank for record in robust.suspects()]}")


if __name__ == "__main__":
    main()
