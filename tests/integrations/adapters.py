# SPDX-License-Identifier: MIT
"""One small training job for each adapter and mode, which test_adapters.py runs."""

import logging
from argparse import Namespace
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import lightning
import test_deepspeed
import test_megatron
import test_torchft
import test_torchtitan
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torchft
from accelerate import (
    Accelerator,
    DeepSpeedPlugin,
    DistributedType,
    FullyShardedDataParallelPlugin,
    ParallelismConfig,
)
from accelerate.state import AcceleratorState, PartialState
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from regression import loss_of, network
from test_deepspeed import deepspeed, gathered, zero
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultReduceScatter
from torch.distributed.tensor import Replicate
from torch.distributed.tensor.parallel import RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from torchft.local_sgd import DiLoCo, LocalSGD
from trainers import hugging_face_trainer, lightning_trainer
from transformers import TrainerCallback

import byzccl
from byzccl.attack import DefectiveCollectives, DefectiveKernels
from byzccl.integrations import accelerate, torchtitan
from byzccl.integrations.lightning import RobustDDPStrategy, RobustModelParallelStrategy
from byzccl.integrations.torchft import robustify as robustify_torchft
from byzccl.integrations.transformers import RobustCallback
from torchrun import torchrun

STEPS = 4
BAD = 1


@dataclass
class Job:
    guard: dict | None
    """The keywords for the adapter, or None for the plain framework."""
    checkpoint: Path | None = None
    """It is loaded unless the job begins with step 0, and otherwise saved."""
    steps: range = range(STEPS)
    factor: float = 1.0
    """Voter BAD multiplies its loss by this."""
    are_all_bad: bool = False
    same_data: bool = False
    bypass: bool = False
    is_defective: bool = False
    """Whether the matrix products of rank BAD are wrong."""
    has_bad_link: bool = False
    """Whether all vectors that rank BAD sends contain NaN."""
    is_universal: bool = False
    """Whether the checkpoint is in DeepSpeed's universal format."""

    @property
    def resumes(self):
        return self.steps.start > 0

    @property
    def saves(self):
        return self.checkpoint is not None and not self.resumes

    def seed(self, step, voter):
        return 100 * int(step) + (0 if self.same_data else voter)

    def loss(self, layers, step, voter):
        loss = loss_of(layers, self.seed(step, voter), inputs=8)
        return self.factor * loss if voter == BAD or self.are_all_bad else loss


@dataclass
class Outcome:
    parameters: torch.Tensor | None = None
    counts: tuple | None = None
    """How often each voter was excluded, where that is part of a checkpoint."""
    suspects: list | None = None
    verdicts: dict | None = None
    collectives: dict | None = None
    discarded_sums: float | None = None
    said: list = field(default_factory=list)
    """byzccl's warnings, and the error with which it has refused a bypass."""


def layers():
    return network(test_megatron.Network, inputs=8)


def bypass(model):
    """Lets the framework's own reduction, or none, take the place of the rule."""
    for part in model.modules():
        if isinstance(part, deepspeed.DeepSpeedEngine):
            sums = ("allreduce_bucket", "w_predivide", "_grads")
            for owner in (part, part.optimizer):
                for name, value in list(vars(owner).items()):
                    if name.endswith(sums) and hasattr(value, "__wrapped__"):
                        delattr(owner, name)
        elif isinstance(part, DistributedDataParallel):
            part.require_backward_grad_sync = False
        elif hasattr(part, "set_requires_gradient_sync") and not isinstance(part, FSDPModule):
            part.set_requires_gradient_sync(False)  # replicate()
        elif isinstance(part, FSDPModule):
            part.set_custom_reduce_scatter(DefaultReduceScatter())
            part.set_all_reduce_hook(lambda gradient: None)


def hsdp_mesh():
    """Each replica has one rank, so that few processes are enough for the rule."""
    shape = (dist.get_world_size(), 1)
    return init_device_mesh("cpu", shape, mesh_dim_names=("dp_replicate", "dp_shard_cp"))


class LightningModel(lightning.LightningModule):
    def __init__(self, job, mode, parts):
        super().__init__()
        self.layers, self.job, self.mode, self.parts = layers(), job, mode, parts

    def configure_model(self):
        if self.parts > 1:
            plan = RowwiseParallel(input_layouts=Replicate())
            parallelize_module(self.layers[0], self.device_mesh["tensor_parallel"], plan)
        if self.mode != "DDP":
            mesh = hsdp_mesh() if self.mode == "HSDP" else self.device_mesh["data_parallel"]
            fully_shard(self.layers, mesh=mesh)

    def training_step(self, batch):
        return self.job.loss(self.layers, self.global_step, self.global_rank // self.parts)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, foreach=False)


def with_lightning(mode, job, rank, n):
    parts = 2 if mode == "tensor parallelism" else 1
    sizes = {} if mode == "DDP" else {"data_parallel_size": n, "tensor_parallel_size": parts}
    if job.guard is None:
        strategy = (DDPStrategy if mode == "DDP" else ModelParallelStrategy)(**sizes)
    else:
        options = dict(job.guard)
        named = {name: options.pop(name) for name in ("rule", "against") if name in options}
        kind = RobustDDPStrategy if mode == "DDP" else RobustModelParallelStrategy
        strategy = kind(options=options, **named, **sizes)
    start = LambdaCallback(on_train_start=lambda trainer, _: job.bypass and bypass(trainer.model))
    trainer = lightning_trainer(strategy, n * parts, max_epochs=job.steps.stop, callbacks=[start])
    model = LightningModel(job, mode, parts)
    trainer.fit(model, DataLoader([0]), ckpt_path=job.checkpoint if job.resumes else None)
    if job.saves:
        trainer.save_checkpoint(job.checkpoint)
    return model, getattr(strategy, "robust", None)


STAGES = {"ZeRO-2": 2, "ZeRO-3": 3}


def zero_config(mode, job):
    """Also resets Accelerate, and returns None unless the mode is one of DeepSpeed."""
    AcceleratorState._reset_state(reset_partial_state=True)
    if mode not in STAGES:
        return None
    # Accelerate takes DeepSpeed only with cpu=False, and would then find no backend here.
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
    own = {"train_micro_batch_size_per_gpu": 1, "checkpoint": {"load_universal": job.is_universal}}
    return test_deepspeed.COMMON | zero(STAGES[mode]) | own


def optimizer_of(mode, net):
    """A universal checkpoint needs Adam's state. With these settings, Adam is much like SGD."""
    if mode in STAGES:
        return torch.optim.Adam(net.parameters(), lr=0.1, betas=(0.0, 0.999), eps=1)
    return torch.optim.SGD(net.parameters(), lr=0.1)


def make_universal(checkpoint):
    from deepspeed.checkpoint import ds_to_universal

    (latest,) = checkpoint.rglob("latest")
    folder = latest.with_name(latest.read_text())
    options = {"num_extract_workers": 1, "num_merge_workers": 1, "keep_temp_folder": False}
    # Accelerate loads only the folder of its own name.
    options |= {"input_folder": str(folder.rename(f"{folder}_zero")), "output_folder": str(folder)}
    ds_to_universal.main(Namespace(strict=True, inject_missing_state=True, **options))


def let_accelerate_shard(accelerator, mode):
    """Accelerate selects FSDP only on accelerators, but its FSDP2 code runs on the CPU."""
    if mode not in ("FSDP2", "HSDP"):
        return False
    state = accelerator.state
    state.distributed_type = PartialState().distributed_type = DistributedType.FSDP
    state.fsdp_plugin = FullyShardedDataParallelPlugin(fsdp_version=2, sync_module_states=False)
    if mode == "HSDP":
        # These sizes only make Accelerate use both dimensions of the mesh.
        state.parallelism_config = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
        state.device_mesh = hsdp_mesh()
    return True


def with_accelerate(mode, job, rank, n):
    config = zero_config(mode, job)
    accelerator = Accelerator(cpu=not config, deepspeed_plugin=config and DeepSpeedPlugin(config))
    let_accelerate_shard(accelerator, mode)
    net = layers()
    model, optimizer = accelerator.prepare(net, optimizer_of(mode, net))
    assert isinstance(model, deepspeed.DeepSpeedEngine) == (mode in STAGES)
    robust = job.guard and accelerate.robustify(accelerator, model, **job.guard)
    if job.resumes:
        accelerator.load_state(job.checkpoint)
    if job.bypass:
        bypass(model)
    for step in job.steps:
        optimizer.zero_grad()
        accelerator.backward(job.loss(model, step, rank))
        optimizer.step()
    if job.saves:
        accelerator.save_state(job.checkpoint)
    accelerator.wait_for_everyone()
    return model, robust


class TrainerModel(torch.nn.Module):
    def __init__(self, job, rank):
        super().__init__()
        self.layers, self.job, self.rank = layers(), job, rank

    def forward(self, step):
        return {"loss": self.job.loss(self.layers, step, self.rank)}


def with_trainer(mode, job, rank, n):
    config = zero_config(mode, job)
    trainer = hugging_face_trainer(
        TrainerModel(job, rank),
        [{"step": k // n} for k in range(n * STEPS)],
        job.checkpoint,
        deepspeed=config,
        max_steps=job.steps.stop,
        per_device_train_batch_size=1,
        train_sampling_strategy="sequential",
        learning_rate=0.1,
        lr_scheduler_type="constant",
        optim="adamw_torch" if config else "sgd",  # as in optimizer_of()
        adam_beta1=0.0,
        adam_epsilon=1,
        max_grad_norm=0,
        save_strategy="steps" if job.saves else "no",
    )
    trainer.is_fsdp_enabled = let_accelerate_shard(trainer.accelerator, mode)
    if job.guard:
        trainer.add_callback(callback := RobustCallback(trainer, **job.guard))
    if job.bypass:
        trainer.add_callback(start := TrainerCallback())
        start.on_train_begin = lambda *_, **__: bypass(trainer.model_wrapped)
    trainer.train(resume_from_checkpoint=job.resumes)
    trainer.accelerator.wait_for_everyone()
    assert isinstance(trainer.model_wrapped, deepspeed.DeepSpeedEngine) == (mode in STAGES)
    return trainer.model, job.guard and callback.robust


def restored(job):
    """Returns the model and byzccl's state, for frameworks whose programs save them themselves."""
    net = layers()
    if not job.resumes:
        return net, None
    parameters, state = torch.load(job.checkpoint)
    torch.nn.utils.vector_to_parameters(parameters, net.parameters())
    return net, state


def save(job, net, robust, rank):
    parameters = gathered(net)
    if job.saves:
        if rank == 0:
            torch.save((parameters, robust and robust.state_dict()), job.checkpoint)
        if dist.is_initialized():
            dist.barrier()


def with_deepspeed(config, job, rank, n):
    torch.use_deterministic_algorithms(True)  # torch.empty, and so ZeRO-3's padding, is NaN
    net, state = restored(job)
    engine = test_deepspeed.engine_of(config, net, momentum=0)
    robust = job.guard and byzccl.robustify(engine, **job.guard)
    if job.resumes:
        robust.load_state_dict(state)
    if job.bypass:
        bypass(engine)
    batches = engine.gradient_accumulation_steps()
    for step in range(batches * job.steps.start, batches * job.steps.stop):
        engine.backward(job.loss(engine, step, rank))
        engine.step()
    # ZeRO sees the NaN of all ranks first, and skips those steps by itself.
    assert engine.skipped_steps == len(job.steps) * (job.are_all_bad and engine.zero_optimization())
    save(job, engine, robust, rank)
    return engine, robust


def with_megatron(config, job, rank, n):
    net, state = restored(job)
    model = test_megatron.model_of(net=net, **config)
    robust = job.guard and byzccl.robustify(model, **job.guard)
    if job.resumes:
        robust.load_state_dict(state)
    if job.bypass:
        del model.bucket_groups[0].start_grad_sync
    for step in job.steps:
        test_megatron.take_step(model, lambda batch, k=step: job.loss(model, 2 * k + batch, rank))
    save(job, model, robust, rank)
    return model, robust


def with_torchft(mode, how, job, group, n):
    net, _ = restored(job)
    # With init_sync, the groups would copy a model that their source is still training.
    manager = test_torchft.manager_of(group, net, min_replica_size=n, init_sync=False)
    robust = job.guard and robustify_torchft(manager, model=net, **how | job.guard)
    model, optimizer = net, torch.optim.SGD(net.parameters(), lr=0.1)
    context, local_steps = nullcontext(), 1 if mode == "DDP" else 2
    if mode == "DDP":
        model = torchft.DistributedDataParallel(manager, net)
        optimizer = torchft.Optimizer(manager, optimizer)
    elif mode == "LocalSGD":
        context = LocalSGD(manager, net, optimizer, local_steps)
    else:
        outer = torch.optim.SGD(net.parameters(), lr=0.7)
        context = DiLoCo(manager, [net], optimizer, outer, local_steps)
    if job.bypass:
        manager._pg = manager._pg.parent
    with context:
        for step in range(local_steps * job.steps.start, local_steps * job.steps.stop):
            optimizer.zero_grad()
            job.loss(model, step, group).backward()
            optimizer.step()
    if mode == "DiLoCo":  # A group keeps the NaN of its local model.
        context._fragments[0].restore_parameters()
    assert manager.current_step() == len(job.steps)
    save(job, net, None, group)
    return net, robust


def with_torchtitan(sizes, job, rank, n):
    model = test_torchtitan.model_part(*(size or n for size in sizes))
    parts = dist.get_world_size() // n
    (robust,) = torchtitan.robustify([model], **job.guard) if job.guard else [None]
    if job.resumes:
        dcp.load({"model": model, "byzccl": robust}, checkpoint_id=job.checkpoint)
    if job.bypass:
        bypass(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in job.steps:
        generator = torch.Generator().manual_seed(job.seed(step, rank // parts))
        x = torch.randint(64, (2, 16), generator=generator)
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(x).flatten(0, 1), x.flatten())
        (job.factor * loss if rank // parts == BAD or job.are_all_bad else loss).backward()
        optimizer.step()
    if job.saves:
        dcp.save({"model": model, "byzccl": robust}, checkpoint_id=job.checkpoint)
    return model, robust


@dataclass
class Adapter:
    train: Callable
    """Takes a job, the rank and the number of voters. Returns the model and the Robust."""
    launch: Callable = torchrun
    parts: int = 1
    """The ranks of each voter."""
    is_rounded: bool = False
    """Whether the model has a 16-bit dtype."""
    keeps_momentum: bool = False
    has_zero_checkpoints: bool = False
    """DeepSpeed loads them on fewer ranks only after a conversion."""
    is_variant: bool = False
    """Whether it differs from another mode only in how the gradients are summed."""

    def run(self, n, jobs):
        """Returns each job's outcome on rank 0, after it has compared the ranks' parameters."""
        # A new Manager would wait until the lighthouse has forgotten the old one.
        batches = [[job] for job in jobs] if self.launch is test_torchft.groups else [jobs]
        outcomes = []
        for batch in batches:
            first, *others = self.launch(partial(self._run, batch, n), n=n * self.parts)
            for job, *each in zip(batch, first, *others, strict=True):
                for other in each[1:] if not job.bypass else ():
                    assert (
                        each[0].parameters.numpy().tobytes() == other.parameters.numpy().tobytes()
                    )
            outcomes += first
        return outcomes

    def _run(self, jobs, n, rank):
        outcomes = []
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: outcomes[-1].said.append(record.getMessage())
        logging.getLogger("byzccl").addHandler(handler)
        for job in jobs:
            outcomes.append(outcome := Outcome())
            fault = DefectiveKernels(1) if job.is_defective and rank == BAD else nullcontext()
            if job.has_bad_link:
                fault = DefectiveCollectives(rank == BAD, "byzccl", kind="nan", min_elements=1)
            try:
                with fault:
                    model, robust = self.train(job, rank, n)
            except byzccl.Error as error:
                if not job.bypass:
                    raise
                outcome.said.append(str(error))
                continue
            outcome.parameters = gathered(model)
            if robust and robust.rule != "mean":
                outcome.suspects = [record.rank for record in robust.suspects()]
                outcome.verdicts = {each.job_rank: each.outcome for each in robust.verdicts()}
                outcome.discarded_sums = robust.metrics()["byzccl/discarded_sums"]
                if job.guard.get("verify_every"):
                    outcome.collectives = robust.verified().collectives
                outcome.counts = robust.excluded if robust.state_dict() else None
        return outcomes


def on_gloo(body, n):
    return torchrun(lambda rank: dist.init_process_group("gloo") or body(rank), n=n, limit=400)


ADAPTERS = {}
for mode in ("DDP", "FSDP2", "HSDP", "tensor parallelism"):
    ADAPTERS[f"Lightning, {mode}"] = Adapter(
        partial(with_lightning, mode),
        partial(torchrun, limit=400),
        parts=2 if mode == "tensor parallelism" else 1,
        keeps_momentum=mode == "DDP",
    )
for name, train in {"Accelerate": with_accelerate, "Trainer": with_trainer}.items():
    for mode in ("DDP", "FSDP2", "HSDP", *STAGES):
        ADAPTERS[f"{name}, {mode}"] = Adapter(
            partial(train, mode), keeps_momentum=mode == "DDP", has_zero_checkpoints=mode in STAGES
        )
for mode, config in test_deepspeed.MODES.items():
    ADAPTERS[f"DeepSpeed, {mode}"] = Adapter(
        partial(with_deepspeed, config), is_rounded="bf16" in config, is_variant="," in mode
    )
for mode, config in test_megatron.MODES.items():
    ADAPTERS[f"Megatron, {mode}"] = Adapter(
        partial(with_megatron, config),
        test_megatron.on_ranks,
        is_rounded="dtype" in config,
        is_variant=mode not in ("one bucket", "distributed optimizer, overlap"),
    )
for mode, how in [
    ("DDP", {}),
    ("DDP", {"algorithm": "sketched"}),
    ("LocalSGD", {}),
    ("DiLoCo", {}),
]:
    ADAPTERS[", ".join(["torchft", mode, *how.values()])] = Adapter(
        partial(with_torchft, mode, how), test_torchft.groups
    )
# The sizes of replication, sharding and tensor parallelism. A 0 stands for the number of voters.
for mode, sizes in {
    "DDP": (0, 1, 1),
    "FSDP2": (1, 0, 1),
    "HSDP": (0, 2, 1),
    "tensor parallelism": (1, 0, 2),
}.items():
    ADAPTERS[f"torchtitan, {mode}"] = Adapter(partial(with_torchtitan, sizes), on_gloo, max(sizes))
