# SPDX-License-Identifier: MIT
"""Lightning's Trainer with four replicas, one of which computes wrong gradients.

torchrun --nproc-per-node 4 docs/examples/integrations/lightning_trainer.py
"""

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset

from byzccl.integrations.lightning import RobustDDPStrategy

BYZANTINE = 3
OUT = "build/lightning"


class Regression(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, batch: list[torch.Tensor], index: int) -> torch.Tensor:
        x, y = batch
        loss = (self.layer(x) - y).square().mean()
        return -10 * loss if self.global_rank == BYZANTINE else loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def data() -> TensorDataset:
    x = torch.randn(2048, 8, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x.sum(1, keepdim=True))


def main() -> None:
    lightning.seed_everything(0, verbose=False)
    model = Regression()
    strategy = RobustDDPStrategy(options={"log": f"{OUT}/run.jsonl"})
    trainer = lightning.Trainer(
        strategy=strategy,
        callbacks=[ModelCheckpoint(OUT, every_n_train_steps=8, save_last=True)],
        accelerator="cpu",
        devices=4,
        max_epochs=1,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, DataLoader(data(), batch_size=16), ckpt_path="last")
    if trainer.is_global_zero:
        print(f"weights {model.layer.weight.tolist()}")  # all of them should be 1
        print(f"suspects: {[record.rank for record in strategy.robust.suspects()]}")


if __name__ == "__main__":
    main()
