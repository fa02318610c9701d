# SPDX-License-Identifier: MIT
"""Runs the programs in docs/examples/integrations, which docs/guide/frameworks.md quotes.

It also tests the checkpoints of the adapters for Lightning, Accelerate and the Trainer.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
from trainers import hugging_face_trainer, lightning_trainer
from transformers.trainer_utils import sort_checkpoints

import byzccl
import byzccl.integrations.accelerate
from torchrun import N, check_example, load, output, torchrun

EXAMPLES = (
    "lightning_trainer", "lightning_fsdp", "lightning_fabric", "accelerate_loop",
    "transformers_trainer",
)  # fmt: skip


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_beats_its_attacker(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # An example resumes from the checkpoints that it finds.
    check_example(torchrun(lambda rank: output(name)))


def test_only_the_rank_that_deletes_old_checkpoints_lists_them(tmp_path, monkeypatch):
    def sort(*arguments, **keywords):
        assert os.environ["RANK"] == "0"
        return sort_checkpoints(*arguments, **keywords)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("byzccl.integrations.transformers.sort_checkpoints", sort)
    torchrun(lambda rank: output("transformers_trainer"))
    kept = {each.name for each in tmp_path.glob("build/transformers/checkpoint-*")}
    assert {"checkpoint-24", "checkpoint-32"} <= kept and "checkpoint-16" not in kept


def test_lightning_restores_the_momentum_of_each_rank(tmp_path):
    def body(rank):
        example = load("lightning_trainer")
        momenta = []
        for path in (None, tmp_path / "checkpoint"):
            strategy = example.RobustDDPStrategy("mda(f=1)", {"momentum": 0.9})
            trainer = lightning_trainer(strategy, max_steps=2)  # so the second run only loads
            trainer.fit(example.Regression(), DataLoader(example.data(), 16), ckpt_path=path)
            momenta.append(strategy.robust.state_dict()["momentum"])
            trainer.save_checkpoint(tmp_path / "checkpoint")
        assert all(momentum.any() for momentum in momenta[0].values())
        torch.testing.assert_close(*momenta, rtol=0, atol=0)
        strategy.remove_checkpoint(tmp_path / "checkpoint")

    torchrun(body)
    assert not list(tmp_path.glob("checkpoint*"))


def test_accelerate_restores_the_momentum_of_each_rank_and_loads_older_checkpoints(tmp_path):
    def body(rank):
        accelerator = Accelerator(cpu=True)
        model = accelerator.prepare(torch.nn.Linear(1, 1, bias=False))
        accelerator.save_state(tmp_path / "without")
        accelerator.wait_for_everyone()
        robust = byzccl.integrations.accelerate.robustify(accelerator, model, "mean", momentum=0.5)
        accelerator.load_state(tmp_path / "without")
        model(torch.tensor([1.0 + rank])).backward()
        accelerator.save_state(tmp_path / "with")
        accelerator.wait_for_everyone()
        model(torch.tensor([100.0])).backward()
        accelerator.load_state(tmp_path / "with")
        restored = robust.state_dict()["momentum"]["weight"].item()
        accelerator.wait_for_everyone()

        if rank == 0:  # as release 0.2.0 saved it
            state = robust.state_dict()
            del state["momentum_by_rank"]
            (tmp_path / "with" / "byzccl_0.pt").unlink()
            torch.save(state, tmp_path / "with" / "custom_checkpoint_0.pkl")
        accelerator.wait_for_everyone()
        accelerator.load_state(tmp_path / "with")
        return restored, len(robust.state_dict()["momentum"])

    assert torchrun(body) == [(1 + rank, rank == 0) for rank in range(N)]


def test_accelerate_resumes_after_a_retry_and_without_byzccl(tmp_path):
    def start(accelerator, is_robust=True):
        accelerator.free_memory()
        model = accelerator.prepare(torch.nn.Linear(1, 1))
        return model, is_robust and byzccl.integrations.accelerate.robustify(accelerator, model)

    def job():
        accelerator, own = Accelerator(cpu=True), torch.nn.Linear(2, 2)
        accelerator.register_for_checkpointing(own)
        return accelerator, own

    def body(rank):
        accelerator, saved = job()
        _given_up, (model, robust) = start(accelerator), start(accelerator)
        model(torch.tensor([1e6 if rank == 1 else 1.0])).backward()
        for name in ("new", "old"):
            accelerator.save_state(tmp_path / name)
        if rank == 0:  # An earlier release saved a custom object for each attempt.
            (tmp_path / "old" / "byzccl_0.pt").rename(tmp_path / "old" / "custom_checkpoint_2.pkl")
            torch.save(_given_up[1].state_dict(), tmp_path / "old" / "custom_checkpoint_1.pkl")
        accelerator.wait_for_everyone()

        for name, is_robust in (("new", True), ("old", True), ("new", False)):
            accelerator, own = job()
            _model, resumed = start(accelerator, is_robust)
            accelerator.load_state(tmp_path / name)
            assert not is_robust or resumed.excluded == robust.excluded == (0, 1, 0, 0)
            assert rank or torch.equal(own.weight, saved.weight)
            accelerator.save_state(tmp_path / "again")
        assert len(list((tmp_path / "again").glob("custom_*"))) <= 1

    torchrun(body)


def test_lightning_takes_a_policy_and_resumes_only_in_fit(tmp_path):
    def body(rank):
        example = load("lightning_trainer")
        example.Regression.test_step = lambda self, batch: None
        data, counts = DataLoader(example.data(), 16), []
        for tests_first in (False, True):
            strategy = example.RobustDDPStrategy(watch={"policy": "ignore"})
            trainer = lightning_trainer(strategy, max_steps=5, limit_test_batches=1)
            if tests_first:
                trainer.test(example.Regression(), data, ckpt_path=tmp_path / "saved")
            trainer.fit(example.Regression(), data)
            trainer.save_checkpoint(tmp_path / "saved")
            robust = trainer.strategy.robust
            assert [(record.rank, record.ignored) for record in robust.suspects()] == [(3, True)]
            counts.append(robust.state_dict()["steps"])
        assert counts[1] <= counts[0] == 5

    torchrun(body)


def example_trainer(folder, steps, **guard):
    """Returns a Trainer of the example's model and data, and its RobustCallback."""
    example = load("transformers_trainer")
    trainer = hugging_face_trainer(example.Regression(), example.data(), folder, max_steps=steps)
    trainer.add_callback(callback := example.RobustCallback(trainer, **guard))
    return trainer, callback


def test_a_single_process_trains_against_faults_with_one_warning(tmp_path, caplog):
    def body(rank):
        for name in ("LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
            del os.environ[name]
        accelerator = Accelerator(cpu=True)
        model = accelerator.prepare(torch.nn.Linear(1, 1))
        robust = byzccl.integrations.accelerate.robustify(accelerator, model, against="faults")
        accelerator.save_state(tmp_path / "state")
        accelerator.load_state(tmp_path / "state")
        assert (robust.suspects(), robust.altered, robust.report()) == ((), (0,), None)
        with pytest.raises(byzccl.InvalidArgument, match="at least 3 ranks"):
            byzccl.robustify(model, against="attackers")

        trainer, _ = example_trainer(tmp_path, 2, against="faults", watch={"log": tmp_path / "log"})
        assert trainer.train().global_step == 2
        assert caplog.text.count("[too-few-voters]") == 2

        os.environ["WORLD_SIZE"] = "4"  # This job has forgotten to wrap its model.
        with pytest.raises(byzccl.InvalidArgument, match="needs a DistributedDataParallel"):
            byzccl.robustify(model, against="faults")

    torchrun(body, n=1)


def test_a_second_training_of_the_trainer_goes_on(tmp_path):
    def body(rank):
        trainer, callback = example_trainer(tmp_path, 2, rule="mda(f=1)")
        trainer.train()
        trainer.train()
        return callback.robust.excluded

    assert torchrun(body) == [(0, 0, 0, 4)] * N


def test_the_trainer_restarts_on_all_ranks_if_the_state_of_one_is_missing(tmp_path, caplog):
    def body(rank):
        for steps, checkpoint in ((1, None), (2, str(tmp_path / "checkpoint-1"))):
            trainer, callback = example_trainer(tmp_path, steps, rule="mda(f=1)")
            trainer.train(resume_from_checkpoint=checkpoint)
            if rank == 1:
                (tmp_path / f"checkpoint-{steps}" / "byzccl_rank_1.pt").unlink()
            trainer.accelerator.wait_for_everyone()
        assert callback.robust.state_dict()["optimizer_steps"] == 2
        return caplog.text.count("byzccl restarts its state"), callback.robust.excluded[-1]

    assert torchrun(body) == [(1, 1)] * N


def test_byzccl_imports_none_of_them():
    code = "import sys, byzccl.integrations; print(*sys.modules)"
    path = {"PYTHONPATH": str(Path(byzccl.__file__).parents[1])}
    said = subprocess.check_output([sys.executable, "-c", code], env={**os.environ, **path})
    frameworks = {"accelerate", "deepspeed", "lightning", "megatron"}
    frameworks |= {"torchft", "torchtitan", "transformers"}
    assert not frameworks & {*said.decode().split()}
