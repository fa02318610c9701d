# SPDX-License-Identifier: MIT
"""Plays scenarios with DDP and robustify, as tests/libtorch/scenario_player.cpp does in C++."""

import copy
import gc
import json
import os
from contextlib import nullcontext, suppress
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import DefectiveCollectives, DefectiveKernels
from ranks import forget_warnings

WIDTH, CLASSES, BATCH = 16, 4, 64
TEST_SEED = 1_000_000


def noise(shape, seed):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


class Net(nn.Module):
    def __init__(self, program):
        super().__init__()
        self.body = nn.Linear(WIDTH, WIDTH)
        self.norm = nn.BatchNorm1d(WIDTH) if program.has_batch_norm else nn.Identity()
        self.head = nn.Linear(WIDTH, CLASSES + 1)
        self.register_buffer("mask", torch.zeros(CLASSES + 1))
        self.register_buffer("metric", torch.zeros(4))
        if program.has_mask:
            self.mask[CLASSES] = -torch.inf
        for seed, each in enumerate([*self.body.parameters(), *self.head.parameters()]):
            each.data.copy_(noise(each.shape, seed) / 8)

    def features(self, x):
        return self.norm(self.body(x)).tanh()

    def forward(self, x):
        return self.head(self.features(x)) + self.mask


def optimizer_of(kind, parameters):
    if kind == "adam":
        return torch.optim.Adam(parameters, 0.03, foreach=False)
    return torch.optim.SGD(parameters, 0.5, foreach=False)


def flip(tensor):
    tensor.data.view(-1).view(torch.int32)[5].bitwise_xor_(1 << 30)


class Job:
    """One run on one rank. If `options` is None, it is plain DDP."""

    def __init__(self, program, options, device, link):
        self.program = program
        self.device = device
        self.link = link
        self.rank = dist.get_rank()
        self.dtype = getattr(torch, program.dtype)
        self.compute = getattr(torch, program.autocast)
        self.scaler = torch.amp.GradScaler(
            device.type,
            growth_interval=program.growth_interval,
            enabled=self.compute == torch.float16,
        )
        self.skipped = []
        is_plain, options = options is None, options or {}
        self.net = net = Net(program).to(device, self.dtype)
        self.average = copy.deepcopy(net) if program.has_average else None
        parts = [net] if len(program.optimizers) == 1 else [net.body, net.head]
        self.optimizers = [
            optimizer_of(kind, part.parameters())
            for kind, part in zip(program.optimizers, parts, strict=True)
        ]
        # C++ never broadcasts buffers. Against attackers, robustify replaces that by the median.
        self.ddp = DistributedDataParallel(
            net.head if program.wraps_only_head else net,
            broadcast_buffers=options.get("against") == "attackers",
            find_unused_parameters=program.finds_unused,
        )
        self.called_for = called_for = []
        if options.get("on_fault") == "function":
            options = options | {"on_fault": lambda verdict: called_for.append(verdict.rank)}
        self.robust = None if is_plain else byzccl.robustify(self.ddp, **options)

    def saved(self):
        return [self.net, *self.optimizers, *([self.robust] if self.robust else [])]

    def prepare(self, events):
        weight, checkpoint = self.net.head.weight, f"rank{self.rank}.pt"
        self.link.rate = "bad_link" in events
        if "freeze" in events or "unfreeze" in events:
            self.net.body.requires_grad_("unfreeze" in events)
        if "load" in events:
            for owner, state in zip(self.saved(), torch.load(checkpoint), strict=True):
                owner.load_state_dict(state)
        if "restore" in events:
            self.net.load_state_dict(torch.load(checkpoint)[0])
        if "flip_weight" in events:
            flip(weight)
        if "flip_state" in events:
            flip(self.optimizers[-1].state[weight]["exp_avg"])
        if "nan_weight" in events:
            weight.data[0, 0].fill_(torch.nan)
        if "nan_metric" in events:
            self.net.metric.fill_(torch.nan)
        if "shift_weight" in events:
            weight.data[0, 0].add_(events["shift_weight"] * self.rank)
        if "release" in events:
            self.robust.watch.release(int(events["release"]))
        if "check_model" in events and self.robust:
            self.robust.check_model()
        if "save" in events:
            with self.robust.saving(checkpoint) if self.robust else nullcontext(checkpoint) as new:
                torch.save([each.state_dict() for each in self.saved()], new)

    def loss(self, seed, events):
        x = noise((BATCH, WIDTH), seed)
        labels = x[:, :CLASSES].argmax(1).to(self.device)
        x *= torch.nan if "nan_batch" in events else events.get("scale_batch", 1)
        if "nan_sample" in events:
            x[0] = torch.nan
        x = x.to(self.device, self.dtype)
        with torch.autocast(self.device.type, self.compute, self.compute != torch.float32):
            logits = self.ddp(self.net.features(x) if self.program.wraps_only_head else x)
        loss = nn.functional.cross_entropy(logits.float(), labels) * events.get("scale_loss", 1)
        if "bias" in events:
            for each in self.net.parameters():
                loss = loss + each.sum() * events["bias"]
        return loss / self.program.passes

    def step(self, step, events):
        self.prepare(events)
        kernels = DefectiveKernels(1, "mm", kind="stuck", device=self.device)
        with kernels if "faulty_device" in events else nullcontext():
            self.net.zero_grad()
            for index in range(passes := self.program.passes):
                seed = 100 + (step * passes + index) * dist.get_world_size() + self.rank
                with self.ddp.no_sync() if index < passes - 1 else nullcontext():
                    self.scaler.scale(self.loss(seed, events)).backward()
        for optimizer in self.optimizers:
            self.scaler.unscale_(optimizer)
        if "nan_gradient" in events:
            self.net.head.weight.grad[0, 0].fill_(torch.nan)
        if self.program.max_norm:
            nn.utils.clip_grad_norm_(self.net.parameters(), self.program.max_norm, foreach=False)
        for optimizer in self.optimizers:
            self.scaler.step(optimizer)
        scale = self.scaler.get_scale()
        self.scaler.update()
        if self.scaler.get_scale() < scale:
            self.skipped.append(step)
        if self.average:
            self.average.head.weight.data.lerp_(self.net.head.weight.data, 0.01)

    def play(self, run):
        error, step = "", run.first
        try:
            while step < run.end:
                events = {x.kind: x.value for x in run.events if x.happens(self.rank, step)}
                with self.robust.allow_damage() if "allow_damage" in events else nullcontext():
                    self.step(step, events)
                step += 1
            if self.robust:
                self.robust.watch.close()
        except byzccl.FaultyDeviceError as stop:
            error = type(stop).__name__
        if error:
            with suppress(byzccl.DamagedModelError):  # It does after a refused save.
                self.robust.watch.close()
        return {"error": error, "step": step, **self.health(), **self.model()}

    def health(self):
        if not self.robust:
            return {}
        metrics = self.robust.metrics()
        return {
            "clean": int(metrics["byzccl/last_clean_step"]),
            "left_out": int(metrics["byzccl/left_out"]),
            "suspects": [each.rank for each in self.robust.suspects()],
            "called_for": self.called_for,
        }

    @torch.no_grad()
    def model(self):
        x = noise((1000, WIDTH), TEST_SEED)
        guesses = self.net.eval()(x.to(self.device, self.dtype)).argmax(1).cpu()
        weights = torch.cat([each.flatten() for each in self.net.parameters()])
        return {
            "accuracy": (guesses == x[:, :CLASSES].argmax(1)).double().mean().item(),
            "skipped": self.skipped,
            "weights": weights.cpu().float().nan_to_num(1e38).tolist(),
        }


def play(scenarios, folder, device, is_plain=False):
    """Leaves this rank's results in each scenario's folder. It changes the process for good."""
    os.environ["BYZCCL_NODE_NAME"] = f"node{dist.get_rank()}"
    for scenario in scenarios:
        (folder / scenario.name).mkdir(parents=True, exist_ok=True)
        os.chdir(folder / scenario.name)
        options = None if is_plain else scenario.options
        for index, run in enumerate(scenario.runs):
            with (
                patch.dict(os.environ, scenario.environment),
                DefectiveCollectives(0, "byzccl", kind="bit", min_elements=1) as link,
            ):
                result = Job(scenario.program, options, torch.device(device), link).play(run)
            with open(f"run{index}.rank{dist.get_rank()}.json", "w") as file:
                json.dump(result, file)
            gc.collect()
            forget_warnings()
            dist.barrier()
