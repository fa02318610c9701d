# SPDX-License-Identifier: MIT
"""The trainers of Lightning and Hugging Face on the CPU, without logs and progress bars."""

import lightning
from accelerate.state import AcceleratorState
from transformers import Trainer, TrainingArguments

from torchrun import N


def lightning_trainer(strategy, devices=N, logger=False, **options):
    return lightning.Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=devices,
        logger=logger,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )


def hugging_face_trainer(model, data, folder=None, kind=Trainer, **arguments):
    """It also resets Accelerate, which would keep the settings of an earlier Trainer."""
    AcceleratorState._reset_state(reset_partial_state=True)
    quiet = {"report_to": "none", "disable_tqdm": True}
    args = TrainingArguments(folder, use_cpu=not arguments.get("deepspeed"), **quiet, **arguments)
    return kind(model, args, train_dataset=data, eval_dataset=data)
