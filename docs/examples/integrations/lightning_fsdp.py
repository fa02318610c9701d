# SPDX-License-Identifier: MIT
"""Lightning's Trainer with FSDP2 over four ranks, one of which computes wrong gradients.

torchrun --nproc-per-node 4 docs/examples/integrations/lightning_fsdp.py
"""

import lightning
import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

from byzccl.integrations.lightning import RobustModelParallelStrategy

BYZANTINE = 3


class Regression(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def configure_model(self) -> None:
        fully_shard(self.layer, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        x, y = batch
        loss = (self.layer(x) - y).square().mean()
        return -10 * loss if self.global_rank == BYZANTINE else loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def data() -> TensorDataset:
    x = torch.randn(2048, 8, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x.sum(1, keepdim=True))


def main() -> None:
    torch.manual_seed(0)
    model = Regression()
    sizes = {"data_parallel_size": 4, "tensor_parallel_size": 1}
    strategy = RobustModelParallelStrategy(**sizes)
    trainer = lightning.Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=4,
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, DataLoader(data(), batch_size=16))
    weights = model.layer.weight.full_tensor()
    if trainer.is_global_zero:
        print(f"weights {weights.tolist()}")  # all of them should be 1
        print(f"suspects: {[record.rank for record in strategy.robust.suspects()]}")


if __name__ == "__main__":
    main()
