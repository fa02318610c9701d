# SPDX-License-Identifier: MIT
"""The adapters save sound models, keep the checkpoints that a restart needs, and resume there."""

import io
import json
import os
import sys
from functools import partial
from pathlib import Path

import lightning
import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from accelerate.utils import ProjectConfiguration
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from safetensors.torch import load_file
from torch.distributed import run as launcher
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.utils.data import DataLoader
from trainers import hugging_face_trainer
from transformers import TrainerCallback

import byzccl
import ranks
from byzccl.integrations import accelerate
from byzccl.integrations.lightning import RobustDDPStrategy, RobustModelParallelStrategy
from torchrun import load, torchrun

N = 3
EVERY = 10
"""The period of the checks. Jobs save every other step and keep at most two checkpoints, so the
frameworks alone would delete all that a check has covered."""


def flip(weight, rank):
    if rank == 0:
        weight.data.view(torch.int32)[0, 0] ^= 1 << 30


def ruin(weight, rank):
    weight.data[0, 0] = torch.nan


def trainer_of(folder, steps, events, **arguments):
    """`events` has the functions to call after some steps, with the weight and the rank."""
    example = load("transformers_trainer")
    example.BYZANTINE = None
    torch.manual_seed(0)
    model = example.Regression()
    settings = {"learning_rate": 0.05, "lr_scheduler_type": "constant", "logging_strategy": "no"}
    settings |= {"max_steps": steps, "save_steps": 2, "save_total_limit": 2} | arguments
    trainer = hugging_face_trainer(model, example.data()[:960], folder, **settings)
    trainer.add_callback(example.RobustCallback(trainer, verify_every=EVERY))

    class Events(TrainerCallback):
        def on_step_end(self, args, state, control, **event):
            if act := events.pop(state.global_step, None):
                act(model.layer.weight, args.process_index)

        def on_save(self, args, state, control, **event):
            # All files of a checkpoint must precede the next check.
            trainer.accelerator.wait_for_everyone()

    trainer.add_callback(Events())
    return trainer


def with_trainer(folder, steps, events, resume=None):
    trainer = trainer_of(folder, steps, events)
    trainer.train(resume if resume in (None, True) else str(resume))
    return trainer._initial_global_step


def with_lightning(folder, steps, events, resume=None, is_sharded=False, **saving):
    example, first = load("lightning_fsdp" if is_sharded else "lightning_trainer"), []
    sizes = {"data_parallel_size": N, "tensor_parallel_size": 1}
    kind = partial(RobustModelParallelStrategy, **sizes) if is_sharded else RobustDDPStrategy
    example.BYZANTINE = None
    torch.manual_seed(0)
    model = example.Regression()

    def after_step(trainer, *_):
        act, weight = events.pop(trainer.global_step, None), model.layer.weight
        if act and not is_sharded:
            act(weight, trainer.global_rank)
        elif act is ruin:  # A shard has no replica from which a flip could be repaired.
            weight.data.to_local().fill_(torch.nan)

    callbacks = [
        LambdaCallback(
            on_train_start=lambda trainer, _: first.append(trainer.global_step),
            on_train_batch_end=after_step,
        ),
        ModelCheckpoint(folder, every_n_train_steps=2, **{"save_last": True} | saving),
    ]
    trainer = lightning.Trainer(
        strategy=kind(options={"verify_every": EVERY}),
        accelerator="cpu", devices=N, max_steps=steps, callbacks=callbacks, logger=False,
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    path = "last" if resume is True else resume
    trainer.fit(model, DataLoader(example.data(), 16), ckpt_path=path)
    return first[0]


def with_accelerate(folder, steps, events, resume=None):
    AcceleratorState._reset_state(reset_partial_state=True)
    config = ProjectConfiguration(folder.parent, automatic_checkpoint_naming=True, total_limit=2)
    accelerator = Accelerator(cpu=True, project_config=config)
    torch.manual_seed(0)
    net = torch.nn.Linear(8, 1)
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    schedule = torch.optim.lr_scheduler.ConstantLR(optimizer.optimizer, 1)
    accelerator.register_for_checkpointing(schedule)
    accelerate.robustify(accelerator, model, verify_every=EVERY)
    if resume:
        accelerator.load_state(None if resume is True else resume)
    first = schedule.last_epoch
    config.iteration = first // 2
    for step in range(first + 1, steps + 1):
        x = torch.randn(16, 8, generator=torch.manual_seed(N * step + accelerator.process_index))
        optimizer.zero_grad()
        accelerator.backward((model(x) - x.sum(1, keepdim=True)).square().mean())
        optimizer.step()
        schedule.step()
        if act := events.pop(step, None):
            act(net.weight, accelerator.process_index)
        if step % 2 == 0:
            accelerator.save_state()
            accelerator.wait_for_everyone()  # as in trainer_of()
    accelerator.end_training()
    return first


JOBS = {
    "Trainer": with_trainer,
    "Lightning": with_lightning,
    "Lightning, only the last": partial(with_lightning, save_top_k=0),
    "Lightning, a link": partial(with_lightning, save_last="link"),
    "Lightning, FSDP2": partial(with_lightning, is_sharded=True),
    "Accelerate": with_accelerate,
}


def largest_weight(checkpoint):
    if (checkpoint / "model.safetensors").exists():
        tensors = load_file(checkpoint / "model.safetensors")
    elif checkpoint.is_dir():
        dcp_to_torch_save(checkpoint, whole := io.BytesIO())
        tensors = torch.load(io.BytesIO(whole.getvalue()), weights_only=False)["state_dict"]
    else:
        tensors = torch.load(checkpoint, weights_only=False)["state_dict"]
    return max(each.abs().max().item() for each in tensors.values())


@pytest.mark.parametrize("name", JOBS)
def test_a_restart_finds_a_sound_checkpoint(name, tmp_path):
    folder, log = tmp_path / "checkpoints", tmp_path / "run.jsonl"

    def run(*arguments):
        """Returns the first step or the error, which all ranks share, and rank 0's warnings."""

        def body(rank):
            if rank == 0:
                os.environ["BYZCCL_LOG"] = str(log)
            said = ranks.listen()
            try:
                return JOBS[name](folder, *arguments), said
            except byzccl.Error as error:
                return type(error), said

        (outcome, said), *others = torchrun(body, n=N)
        assert [each for each, _ in others] == [outcome] * (N - 1)
        return outcome, "".join(said)

    assert run(20, {16: flip, 17: ruin})[0] is byzccl.DamagedModelError
    saved = byzccl.list_checkpoints(folder, log)
    assert all(largest_weight(each.path) < 10 for each in saved)
    assert saved[0].status == "may be damaged" and len(saved) <= 4

    first, said = run(36, {}, True)
    assert first == EVERY and "[checkpoint-skipped]" in said
    assert len(byzccl.list_checkpoints(folder, log)) <= 5

    assert run(50, {47: ruin}, True)[0] is byzccl.DamagedModelError
    saved = byzccl.list_checkpoints(folder, log)
    for number, each in enumerate(saved):
        if each.status != "may be damaged":
            each.path.rename(tmp_path / str(number))
    assert run(48, {}, True)[0] is byzccl.InvalidArgument
    first, said = run(48, {}, saved[0].path)
    assert first == 46 and "[checkpoint-doubtful]" in said


def test_accelerate_waits_for_no_rank_if_the_main_process_saves_alone(tmp_path):
    def body(rank):
        accelerator, said = Accelerator(cpu=True), ranks.listen()
        model = accelerator.prepare(torch.nn.Linear(8, 1))
        accelerate.robustify(accelerator, model, log=tmp_path / "run.jsonl")
        for _ in range(2):
            model(torch.ones(8)).backward()
            if accelerator.is_main_process:
                accelerator.save_state(tmp_path / "saved")
        accelerator.end_training()
        assert not said

    torchrun(body, n=N)
    assert (tmp_path / "saved" / "byzccl_0.pt").exists()


def test_the_trainer_keeps_its_best_checkpoint_beside_the_clean_one(tmp_path):
    def body(rank):
        os.environ["BYZCCL_LOG"] = str(tmp_path / "run.jsonl")
        said = ranks.listen()
        best = {"eval_strategy": "steps", "eval_steps": 2, "metric_for_best_model": "loss"}
        trainer = trainer_of(tmp_path, 16, {}, save_total_limit=1, greater_is_better=True, **best)
        trainer.eval_dataset = trainer.eval_dataset[:24]
        trainer.train()
        assert not said and trainer.args.save_total_limit == 1

    torchrun(body, n=N)
    assert {each.name for each in tmp_path.glob("checkpoint-*")} == {
        "checkpoint-2",
        "checkpoint-10",
    }
    stored = torch.load(tmp_path / "checkpoint-10" / "training_args.bin", weights_only=False)
    assert stored.save_total_limit == 1


def unattended_job(folder):
    """Each attempt of torchrun runs this on every rank."""
    is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"

    def spike(weight, rank):
        weight.data += 1
        trainer.control.should_training_stop = True

    events = {4: flip, 27: ruin} if is_first else {35: spike}
    trainer = trainer_of(folder, 40, events)
    trainer.train(resume_from_checkpoint=any(folder.glob("checkpoint-*")))
    firsts = [trainer._initial_global_step]
    trainer.train(resume_from_checkpoint=str(folder / "checkpoint-30"))
    firsts.append(trainer._initial_global_step)
    loss = trainer.evaluate()["eval_loss"]
    if trainer.is_world_process_zero():
        (folder / "result").write_text(json.dumps([firsts, loss]))


def test_the_trainer_ends_with_the_healthy_loss_after_a_flip_a_ruin_and_a_rollback(tmp_path):
    def healthy(rank):
        trainer = trainer_of(tmp_path / "healthy", 40, {}, save_strategy="no")
        trainer.train()
        return trainer.evaluate()["eval_loss"]

    def agent(_):
        os.environ.update(BYZCCL_LOG=str(log), TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")
        flags = f"--standalone --local-addr=127.0.0.1 --max-restarts=1 --nproc-per-node={N}"
        # Forked workers need not import transformers again.
        launcher.main(
            [*flags.split(), "--start-method=fork", "--run-path", __file__, str(tmp_path)]
        )

    log = tmp_path / "run.jsonl"
    ranks.run(1, agent, init=False, limit=240)
    firsts, loss = json.loads((tmp_path / "result").read_text())
    assert firsts == [20, 30] and loss == torchrun(healthy, n=N)[0]
    assert "replica-mismatch" in log.read_text() and "non-finite-model" in log.read_text()


if __name__ == "__main__":
    unattended_job(Path(sys.argv[1]))
