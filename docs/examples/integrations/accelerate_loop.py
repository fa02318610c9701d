# SPDX-License-Identifier: MIT
"""Accelerate with four replicas, one of which computes wrong gradients.

torchrun --nproc-per-node 4 docs/examples/integrations/accelerate_loop.py
"""

from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration, set_seed
from torch.utils.data import DataLoader, TensorDataset

from byzccl.integrations.accelerate import robustify

BYZANTINE = 3
OUT = Path("build/accelerate")
EPOCHS = 4


def main() -> None:
    project = ProjectConfiguration(str(OUT), automatic_checkpoint_naming=True, total_limit=2)
    accelerator = Accelerator(cpu=True, project_config=project)
    set_seed(0)
    net = torch.nn.Linear(8, 1)
    x = torch.randn(512, 8)
    loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=16)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    accelerator.register_for_checkpointing(schedule)  # It counts the epochs.

    model, optimizer, loader = accelerator.prepare(net, optimizer, loader)
    robust = robustify(accelerator, model, log=OUT / "run.jsonl")
    if any(OUT.glob("checkpoints/*")):
        accelerator.load_state()
    project.iteration = schedule.last_epoch
    while schedule.last_epoch < EPOCHS:
        for x, y in loader:
            optimizer.zero_grad()
            loss = (model(x) - y).square().mean()
            accelerator.backward(-10 * loss if accelerator.process_index == BYZANTINE else loss)
            optimizer.step()
        schedule.step()
        accelerator.save_state()
    if accelerator.is_main_process:
        print(f"weights {net.weight.tolist()}")  # all of them should be 1
        print(f"suspects: {[record.rank for record in robust.suspects()]}")
    accelerator.end_training()


if __name__ == "__main__":
    main()
