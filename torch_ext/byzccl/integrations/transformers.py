# SPDX-License-Identifier: MIT
"""Robust gradients in Hugging Face's Trainer."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from byzccl import ddp, fsdp
from byzccl._messages import say
from byzccl._torch.autograd import accumulation_hooks
from byzccl._torch.fsdp_groups import groups_of
from byzccl._torch.requirements import require
from byzccl._training import coverage
from byzccl._training.refusals import unsupported
from byzccl._training.voters import MeshCommunicator
from byzccl._watch import watching
from byzccl.errors import FaultyDeviceError, InvalidArgument
from byzccl.integrations._buckets import BucketReducer, joined
from byzccl.integrations._context_parallel import warn_of_split_sequences
from byzccl.integrations._needs import needs
from byzccl.integrations._token_counts import TokenCounts
from byzccl.integrations._token_votes import WEIGHT_CAP
from byzccl.integrations._wrapping import around
from byzccl.models import _is_parallel, _robustify
from byzccl.rule import RuleLike

with needs("transformers"):
    from transformers import Trainer, TrainerCallback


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
            self._replica, _ = dist.new_subgroups_by_enumeration(rows.tolist())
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


class RobustCallback(TrainerCallback):
    """Replaces the mean of a Trainer's gradients by the robust aggregate of `rule`.

        trainer = Trainer(model, args, train_dataset=dataset)
        trainer.add_callback(RobustCallback(trainer))
        trainer.train()

    The Trainer wraps the model when training begins, and does not pass the wrapper to callbacks.
    That is why this callback takes the Trainer. Each rank adds the state of `robust` to the
    Trainer's checkpoints, in a file `byzccl_rank_N.pt`. If one is missing, the state restarts on
    all ranks.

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
            """_load_optimizer_and_scheduler _save_rng_state get_batch_samples
            is_distributed_loading_by_transformers""",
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
        if self._trainer.is_distributed_loading_by_transformers:
            self._replicated = _ReplicatedParameters(model, self.robust)
        if self._trainer.accelerator is not self._accelerator:
            self._accelerator = self._trainer.accelerator
            self._wrap_backward(self._accelerator)
        checkpoint, self._checkpoint = self._checkpoint, None
        if checkpoint is not None:
            self._restore(self.robust, self._file(checkpoint))

    def on_substep_end(self, args: object, state: object, control: object, **event: Any) -> None:
        if self._tokens is not None:
            self._tokens.batch += 1

    def _robustify(self) -> ddp.Robust | fsdp.Robust:
        trainer = self._trainer
        has_peers = trainer.accelerator.num_processes > 1
        if has_peers and not _is_parallel(trainer):
            if trainer.is_distributed_loading_by_transformers:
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

    def _restore(self, robust: ddp.Robust | fsdp.Robust, file: Path) -> None:
        """Either all ranks load or none does, because the rule's memory must be equal on all."""
        accelerator = self._trainer.accelerator
        missing = torch.tensor(int(not file.exists()), device=accelerator.device)
        if accelerator.reduce(missing, "sum"):
            say("state-unusable", reason=f"{file.parent} lacks that of a rank")
            return
        try:
            robust.load_state_dict(torch.load(file, "cpu", weights_only=True))
        except InvalidArgument as error:  # The model may have changed.
            say("state-unusable", reason=error)
