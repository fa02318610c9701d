# SPDX-License-Identifier: MIT
"""One transient fault at some place of a step, beside a twin run without it."""

import random

import job_kinds
import torch
import torch.distributed as dist
from torch import nn

import byzccl
from byzccl._base.arguments import to_local
from byzccl.attack import DefectiveCollectives

STORED = "parameter", "exp_avg", "exp_avg_sq"
SITES = "activation", "backward", "message", "reduced", *STORED
STEPS, STRIKE, EVERY = 28, 10, 8


def damage(tensor, is_nan, place=1):
    """Sets all bits of one float32, or flips its top exponent bit. The version does not change."""
    words = to_local(tensor.detach()).data.view(-1).view(torch.int32)
    word = words[place % len(words)]
    word.fill_(-1) if is_nan else word.bitwise_xor_(1 << 30)
    return tensor


def train(kind, site, is_nan, device):
    """Returns the job, its checkpoints by step, its last clean step, and whether it has stopped."""
    draws = random.Random(f"{kind} {site} {is_nan}")
    is_bad, place = draws.randrange(dist.get_world_size()) == dist.get_rank(), draws.getrandbits(20)
    # A damaged all-gather reaches every rank's gradient, so no rule can outvote it.
    calls = ["all_gather" if kind == "Fsdp" else "byzccl"]
    with DefectiveCollectives(0, calls, kind="nan" if is_nan else "bit", min_elements=64) as link:
        job = getattr(job_kinds, kind)(device)
        robust, close = job.monitored("robustify", EVERY, on_fault="raise_if_damaged")
        weight, saved, has_stopped = job.net[2].weight, [job.checkpoint()], False

        def strikes(name):
            is_owner = weight in job.state() if kind == "Zero" and name in STORED else is_bad
            return site == name and is_owner and len(saved) == STRIKE + 1

        def after_layer(module, inputs, output):
            if strikes("activation"):
                damage(output, is_nan, place)
            if strikes("backward"):
                output.register_hook(lambda gradient: damage(gradient.clone(), is_nan, place))

        job.net[0].register_forward_hook(after_layer)
        try:
            for _ in range(STEPS):
                link.rate = float(strikes("message"))
                job.optimizer.zero_grad()
                job.passes()
                if strikes("reduced"):
                    damage(weight.grad, is_nan, place)
                nn.utils.clip_grad_norm_(job.net.parameters(), 1.0)
                job.update()
                for name, tensor in {"parameter": weight, **job.state().get(weight, {})}.items():
                    if strikes(name):
                        damage(tensor, is_nan, place)
                saved.append(job.checkpoint())
        except byzccl.DamagedModelError:
            has_stopped = True
        close()
    return job, saved, int(robust.metrics()["byzccl/last_clean_optimizer_step"]), has_stopped


def loss_of(job):
    with torch.no_grad():
        x = torch.randn(256, job_kinds.WIDTH, generator=torch.Generator().manual_seed(0))
        return (job.net(x.to(job.device)) - 1).square().mean().item()


def check_single_fault(kind, site, is_nan, device="cpu"):
    """Call it on every rank. Only damaged state without a replica may stop the job, and it must."""
    twin, expected, last_check, has_stopped = train(kind, None, is_nan, device)
    assert not has_stopped and last_check == STEPS // EVERY * EVERY
    job, saved, clean, has_stopped = train(kind, site, is_nan, device)
    assert has_stopped == (kind in ("Fsdp", "Zero") and site in STORED)
    if has_stopped:
        assert clean == STRIKE // EVERY * EVERY and saved[clean] == expected[clean]
    else:
        assert clean == last_check and loss_of(job) < 1.5 * loss_of(twin)
    dist.all_reduce(differs := torch.tensor(float(saved != expected), device=device))
    assert differs, "the fault has had no effect"
