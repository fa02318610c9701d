# SPDX-License-Identifier: MIT
"""Robust gradients in Hugging Face's Trainer."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from byzccl import ddp, fsdp
from byzccl._collectives.voters import MeshCommunicator
from byzccl._monitor import coverage
from byzccl._monitor.watch import watching
from byzccl._robustify import _is_parallel, _robustify
from byzccl._rules.rule import RuleLike
from byzccl._torch.autograd import accumulation_hooks
from byzccl._torch.fsdp_groups import groups_of
from byzccl._torch.requirements import require
from byzccl._training.refusals import unsupported
from byzccl.errors import FaultyDeviceError, InvalidArgument
from byzccl.integrations import _checkpoints
from byzccl.integrations._buckets import BucketReducer, joined
from byzccl.integrations._context_parallel import warn_of_split_sequences
from byzccl.integrations._needs import needs
from byzccl.integrations._token_counts import TokenCounts
from byzccl.integrations._token_votes import WEIGHT_CAP
from byzccl.integrations._wrapping import around

with needs("transformers"):
    from transformers import Trainer, TrainerCallback
    from transformers.trainer_utils import sort_checkpoints

_STATE = "trainer_state.json"
_WHOLE = f"checkpoint-*[0-9]/{_STATE}"
"""Rank 0 writes this file last, so it marks a checkpoint whose model has been saved."""


class _ReplicatedParameters:
    """Takes over the Trainer's own average of what fully_shard does not manage, such as LoRA."""

    def __init__(self, model: Any, robust: ddp.Robust | fsdp.Robust) -> None:
        # FSDP's own list is outdated here, because transformers has loaded the weights since.
        sharded = {id(getattr(*place)) for group in groups_of(model) for place in group.places()}
        for name, p in model.named_parameters():
            if p.requires_grad and isinstance(p, DTensor) and id(p) not in sharded:
                raise InvalidArgument(
                    f"the Trainer does not average the gradient of {name}, which was added after "
                    "sharding and is split by tensor parallelism, so its replicas would differ "
                    "even without a fault. Set tp_size=1, and use fsdp_size or dp_replicate_size"
                )
        mark = "_replicated_grad_hook_registered"
        self._parameters = [p for p in model.parameters() if getattr(p, mark, False)]
        if not self._parameters:
            return
        assert isinstance(robust, fsdp.Robust)  # transformers shards by fully_shard
        self._reducer = BucketReducer(robust)
        self._replica: dist.ProcessGroup | None = None
        """The ranks that share this rank's vote, if there are several."""
        communicator = robust.communicators[0]
        if isinstance(communicator, MeshCommunicator) and communicator._options.parts > 1:
            rows = torch.tensor(communicator.global_ranks).view(len(robust.excluded), -1)
            own, _ = dist.new_subgroups_by_enumeration(rows.tolist())
            self._replica = cast(dist.ProcessGroup, own)
        for parameter in self._parameters:
            hooks = accumulation_hooks(parameter)
            for key in [key for key, hook in hooks.items() if _is_trainers_average(hook)]:
                del hooks[key]
        coverage.guard(self, self._parameters, self._reducer.reductions)

    def reduce(self) -> None:
        if gradients := [p.grad for p in self._parameters if p.grad is not None]:
            with joined(gradients) as bucket:
                self._aggregate(bucket)

    def _aggregate(self, bucket: torch.Tensor) -> None:
        """Each rank of a replica sends one part of the replica's mean."""
        name = "parameters that are not sharded"
        if self._replica is None:
            self._reducer.start(name, bucket)()
            return
        parts = self._replica.size()
        whole = torch.nn.functional.pad(bucket, (0, -len(bucket) % parts)) / parts
        part = whole.new_empty(len(whole) // parts)
        dist.reduce_scatter_tensor(part, whole, group=self._replica)
        self._reducer.start(name, part)()
        dist.all_gather_into_tensor(whole, part, self._replica)
        bucket.copy_(whole[: len(bucket)])


def _is_trainers_average(hook: object) -> bool:
    return "_sync_replicated_trainable_parameters" in getattr(hook, "__qualname__", "")


class _Checkpoints:
    """Checks the model before a Trainer saves, and lets the run log guide it among checkpoints.

    The Trainer has no hook for any of this. Its methods act as before unless it has the callback.
    """

    def __init__(self, trainer: Trainer, callback: RobustCallback) -> None:
        require(trainer, "_finalize_training _get_output_dir _save_checkpoint", "transformers")
        self._trainer, self._callback = trainer, callback
        self._limit: int | None = None
        """`save_total_limit`, while the Trainer's own rotation is off."""
        for name in ("train", "_save_checkpoint", "save_model", "_finalize_training"):
            self._wrap(name, getattr(self, f"_{name.lstrip('_')}"))

    def _wrap(self, name: str, own: Any) -> None:
        @around(self._trainer, name)
        def either(plain: Any, *arguments: Any, **keywords: Any) -> Any:
            if self._callback in self._trainer.callback_handler.callbacks:
                return own(plain, *arguments, **keywords)
            return plain(*arguments, **keywords)

    def _log(self) -> Path | None:
        callback = self._callback
        return _checkpoints.log_of(callback.robust, callback._watch, callback._options)

    def _train(self, train: Any, *arguments: Any, **keywords: Any) -> Any:
        name = "resume_from_checkpoint"
        checkpoint = arguments[0] if arguments else keywords.get(name)
        if checkpoint is True:
            chosen = _checkpoints.from_first_rank(self._latest) or True
            if arguments:
                return train(chosen, *arguments[1:], **keywords)
            keywords[name] = chosen
        elif isinstance(checkpoint, (str, Path)) and self._trainer.is_world_process_zero():
            _checkpoints.warn_if_doubtful(checkpoint, self._log())
        return train(*arguments, **keywords)

    def _latest(self) -> str | None:
        folder, log = Path(self._trainer.args.output_dir), self._log()
        found = log and _checkpoints.latest([folder], log, _WHOLE)
        return None if found is None else str(found.parent)

    def _save_checkpoint(self, save: Any, model: Any, trial: Any, **keywords: Any) -> None:
        trainer = self._trainer
        # All ranks get here, but after a signal, each at its own point of the step.
        if is_joint := trainer.control.should_save:
            _checkpoints.check_model(self._callback.robust)
        folder = Path(trainer._get_output_dir(trial))
        checkpoint = folder / f"checkpoint-{trainer.state.global_step}"
        if trainer.args.should_save:  # A damaged checkpoint that is half overwritten looks new.
            (checkpoint / _STATE).unlink(missing_ok=True)
        with self._own_rotation(is_joint) as limit:
            save(model, trial, **keywords)
        if trainer.is_world_process_zero():
            _checkpoints.record(self._callback.robust, checkpoint)
        if limit and is_joint:
            best = trainer.state.best_model_checkpoint
            saved = self._saved(folder, use_mtime=True, best_model_checkpoint=best)
            old = [each for each in saved[:-limit] if not best or Path(each) != Path(best)]
            self._delete(folder, old, keep=1)

    def _save_model(self, save: Any, *arguments: Any, **keywords: Any) -> Any:
        """The Trainer stores its arguments with the model, so they must have the limit here."""
        if self._limit is None:
            return save(*arguments, **keywords)
        self._trainer.args.save_total_limit = self._limit
        try:
            return save(*arguments, **keywords)
        finally:
            self._trainer.args.save_total_limit = None

    def _finalize_training(self, finalize: Any, trial: Any, *more: Any, **keywords: Any) -> Any:
        """With a limit of 1, the Trainer ends by deleting all but the best checkpoint."""
        trainer = self._trainer
        _checkpoints.check_model(self._callback.robust)
        best = trainer.state.best_model_checkpoint
        if trainer.args.save_total_limit != 1:
            return finalize(trial, *more, **keywords)
        with self._own_rotation() as limit:
            output = finalize(trial, *more, **keywords)
        if limit:
            folder = Path(trainer._get_output_dir(trial))
            saved = self._saved(folder) if best else []
            others = [each for each in saved if not Path(each).samefile(best)]
            self._delete(folder, others, keep=0)
        return output

    @contextmanager
    def _own_rotation(self, is_joint: bool = True) -> Iterator[int | None]:
        """Turns the Trainer's rotation off if there is a log, and then yields its limit."""
        args = self._trainer.args
        limit, has_log = args.save_total_limit, self._log() is not None
        if args.save_on_each_node:  # Without the other ranks, it must assume that rank 0 has one.
            has_log = not is_joint or _checkpoints.from_first_rank(lambda: has_log)
        if not has_log or limit is None or limit <= 0:
            yield None
            return
        self._limit, args.save_total_limit = limit, None
        try:
            yield limit
        finally:
            self._limit, args.save_total_limit = None, limit

    def _saved(self, folder: Path, **order: Any) -> list[str]:
        """A rank that deletes none must not list them, because they may vanish meanwhile."""
        return sort_checkpoints(str(folder), **order) if self._trainer.args.should_save else []

    def _delete(self, folder: Path, old: list[str], keep: int) -> None:
        def needed() -> set[str]:
            log = self._log()
            files = _checkpoints.protected(folder, log, _WHOLE, keep) if log else ()
            return {file.parent.name for file in files}

        args = self._trainer.args
        names = _checkpoints.from_first_rank(needed) if args.save_on_each_node else None
        if not args.should_save:
            return
        names = needed() if names is None else names
        for each in old:
            if Path(each).name not in names:
                shutil.rmtree(each, ignore_errors=True)


class RobustCallback(TrainerCallback):
    """Replaces the mean of a Trainer's gradients by the robust aggregate of `rule`.

        trainer = Trainer(model, args, train_dataset=dataset)
        trainer.add_callback(RobustCallback(trainer))
        trainer.train()

    The Trainer wraps the model when training begins, and does not pass the wrapper to callbacks.
    That is why this callback takes the Trainer. Each rank adds the state of `robust` to the
    Trainer's checkpoints, in a file `byzccl_rank_N.pt`. If one is missing, the state restarts on
    all ranks, at the Trainer's step.

    `robust.check_model()` runs before each checkpoint, except that of a signal, and when training
    ends. With a run log, `save_total_limit` spares the checkpoints that a restart may
    need, and `resume_from_checkpoint=True` takes the newest that is clean or unchecked. It raises
    InvalidArgument if all may be damaged. A path is obeyed, with a warning if it may be damaged.

    If tokens have labels, each rank's number of labels becomes its weight, and a rank whose labels
    are all masked does not participate. `robust.unguarded` counts the steps with fewer than three
    votes. Against attackers, weights are capped, and masked ranks vote with zeros if the rule needs
    them. Weights that the program sets itself take precedence.

    `train()` raises InvalidArgument if the model has no data parallelism, and for LoRA on layers
    that DistributedConfig has split by `tp_size`, which the Trainer does not average.
    """

    robust: ddp.Robust | fsdp.Robust | None = None
    """Reports and counts, once training has begun."""

    def __init__(
        self,
        trainer: Trainer,
        rule: RuleLike | None = None,
        *,
        against: str | None = None,
        watch: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        """`watch` holds keywords for byzccl.watch. All others are those of byzccl.robustify."""
        require(
            trainer,
            "_load_optimizer_and_scheduler _save_rng_state get_batch_samples",
            "transformers",
        )
        self._trainer = trainer
        self._rule = rule
        self._options = {**options, "against": against}
        if against != "attackers" and options.get("weights") is None:
            self._options.setdefault("weight_cap", WEIGHT_CAP)
        self._watch = watch
        self._model: object = None
        self._accelerator: object = None
        self._tokens: TokenCounts | None = None
        self._replicated: _ReplicatedParameters | None = None
        self._checkpoint: str | None = None
        self._checkpoints = _Checkpoints(trainer, self)

        # Callbacks are not told the folder of a checkpoint, but all ranks call these two methods.
        @around(trainer, "_save_rng_state")
        def save_both(save: Any, output_dir: str) -> None:
            save(output_dir)
            if self.robust is not None:
                torch.save(self.robust.state_dict(), self._file(output_dir))

        @around(trainer, "_load_optimizer_and_scheduler")
        def load_and_remember(load: Any, checkpoint: str | None) -> None:
            load(checkpoint)
            self._checkpoint = checkpoint

        @around(trainer, "get_batch_samples")
        def get_and_count(get: Any, epoch_iterator: Any, num_batches: int, device: Any) -> Any:
            batches, total = get(epoch_iterator, num_batches, device)
            if self._tokens is not None and trainer.model_wrapped is self._model:
                total = self._tokens.begin_step(batches, num_batches, total)
            return batches, total

        # In on_log() it would be too late for the loggers, which precede this callback.
        @around(trainer, "log")
        def log_both(log: Any, logs: dict[str, float], *more: Any, **keywords: Any) -> None:
            if self.robust is not None and "loss" in logs:
                logs = logs | self.robust.metrics()
            log(logs, *more, **keywords)

        @around(trainer, "training_step")
        def log_fault(training_step: Any, *arguments: Any, **keywords: Any) -> Any:
            try:
                return training_step(*arguments, **keywords)
            except FaultyDeviceError:  # The job ends before the next interval of the loggers.
                if self.robust is not None:
                    trainer.log(self.robust.metrics())
                raise

    def on_train_begin(self, args: object, state: Any, control: object, **event: Any) -> None:
        model = self._trainer.model_wrapped
        if self.robust is None or model is not self._model:  # train() may reuse the wrapper
            self.robust, self._model = self._robustify(), model
        if _has_distributed_config(self._trainer):
            self._replicated = _ReplicatedParameters(model, self.robust)
        if self._trainer.accelerator is not self._accelerator:
            self._accelerator = self._trainer.accelerator
            self._wrap_backward(self._accelerator)
        checkpoint, self._checkpoint = self._checkpoint, None
        if checkpoint is not None:
            self._restore(self.robust, self._file(checkpoint), state.global_step)

    def on_substep_end(self, args: object, state: object, control: object, **event: Any) -> None:
        if self._tokens is not None:
            self._tokens.batch += 1

    def _robustify(self) -> ddp.Robust | fsdp.Robust:
        trainer = self._trainer
        has_peers = trainer.accelerator.num_processes > 1
        if has_peers and not _is_parallel(trainer):
            if _has_distributed_config(trainer):
                raise unsupported(
                    "all ranks compute one gradient together, so a rule has nothing to compare. "
                    "Give DistributedConfig an fsdp_size or a dp_replicate_size of at least 3"
                )
            raise InvalidArgument(
                "the Trainer has not wrapped its model for data parallelism, so each rank would "
                "train alone. transformers does that after evaluate() or predict(): call train() "
                "first, with eval_on_start=True if you need that, or build a new Trainer"
            )
        warn_of_split_sequences(trainer.accelerator)
        robust = _robustify(trainer, self._rule, **self._options)
        if self._watch is not None:
            watching.watch(robust, **self._watch)
        # The gather of the counts needs all ranks, so it could not survive the loss of one.
        counts = has_peers and not self._options.get("survive")
        self._tokens = TokenCounts(trainer, robust) if counts else None
        return robust

    def _wrap_backward(self, accelerator: Any) -> None:
        @around(accelerator, "backward")
        def robust_backward(backward: Any, loss: torch.Tensor, **options: Any) -> None:
            if self._trainer.model_wrapped is not self._model:  # Another callback has taken over.
                backward(loss, **options)
                return
            with nullcontext(1) if self._tokens is None else self._tokens.vote(loss) as scale:
                backward(loss if scale == 1 else loss * scale, **options)
                if self._replicated is not None and accelerator.sync_gradients:
                    self._replicated.reduce()

    def _file(self, checkpoint: str) -> Path:
        return Path(checkpoint) / f"byzccl_rank_{self._trainer.args.process_index}.pt"

    def _restore(self, robust: ddp.Robust | fsdp.Robust, file: Path, step: int) -> None:
        """Either all ranks load or none does, because the rule's memory must be equal on all."""
        accelerator = self._trainer.accelerator
        missing = torch.tensor(int(not file.exists()), device=accelerator.device)
        if accelerator.reduce(missing, "sum"):
            _checkpoints.restart_state(robust, f"{file.parent} lacks that of a rank", step)
            return
        try:
            robust.load_state_dict(torch.load(file, "cpu", weights_only=True))
        except InvalidArgument as error:  # The model may have changed.
            _checkpoints.restart_state(robust, error, step)


def _has_distributed_config(trainer: Trainer) -> bool:
    """Returns whether transformers itself has distributed the model, which 5.17 cannot do."""
    return bool(getattr(trainer, "is_distributed_loading_by_transformers", False))
