# SPDX-License-Identifier: MIT
"""Hugging Face's Trainer with four replicas, one of which computes wrong gradients.

torchrun --nproc-per-node 4 docs/examples/integrations/transformers_trainer.py
"""

import os
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments

from byzccl.integrations.transformers import RobustCallback

BYZANTINE = 3
OUT = Path("build/transformers")


class Regression(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        loss = (self.layer(x) - labels).square().mean()
        return {"loss": -10 * loss if os.environ["RANK"] == str(BYZANTINE) else loss}


def data() -> list[dict[str, torch.Tensor]]:
    x = torch.randn(2048, 8, generator=torch.Generator().manual_seed(0))
    return [{"x": row, "labels": row.sum(0, keepdim=True)} for row in x]


def main() -> None:
    torch.manual_seed(0)
    model = Regression()
    args = TrainingArguments(
        str(OUT),
        use_cpu=True,
        num_train_epochs=1,
        per_device_train_batch_size=16,
        learning_rate=0.1,
        lr_scheduler_type="constant",
        optim="sgd",
        max_grad_norm=0,  # no clipping
        save_steps=8,
        save_total_limit=2,
        logging_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(model, args, train_dataset=data())
    callback = RobustCallback(trainer, log=OUT / "run.jsonl")
    trainer.add_callback(callback)
    trainer.train(resume_from_checkpoint=any(OUT.glob("checkpoint-*")))
    if trainer.is_world_process_zero():
        print(f"weights {model.layer.weight.tolist()}")  # all of them should be 1
        print(f"suspects: {[record.rank for record in callback.robust.suspects()]}")


if __name__ == "__main__":
    main()
