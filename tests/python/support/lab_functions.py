# SPDX-License-Identifier: MIT
"""What a user of the lab might name as module:function."""

import numpy as np
import torch
from torch import nn

import byzccl


def partly_frozen(side, channels, classes):
    first = nn.Linear(channels * side * side, 8).requires_grad_(False)
    return nn.Sequential(nn.Flatten(), first, nn.Tanh(), nn.Linear(8, classes))


def frozen(**sizes):
    return partly_frozen(**sizes).requires_grad_(False)


def trimmed_mean(vectors, f):
    return np.sort(vectors.double().numpy(), 0)[f:-f].mean(0)


def monna(vectors, f, own):
    return byzccl.aggregate(vectors, f"monna(f={f})", own=own)


def centered_clipping(vectors, **known):
    return byzccl.aggregate(vectors, "centered_clipping(tau=1)", previous=known["previous"])


def flip_in_place(honest):
    return honest.mul_(-2).mean(0)


def stale(honest, rank, state):
    own = honest[rank % len(honest)]
    sent, state["last"] = state.get("last", own), own
    return sent


def optimal_alie(honest, n, f, rank, step, rule):
    return byzccl.attack.craft(honest, "optimal_alie", n=n, f=f, rank=rank, step=step, rule=rule)


def truthful(honest, own):
    return own


def flip_own(honest, *, own):
    return own.mul_(-3)


def passes_keywords_on(honest, own="sign_flip(scale=2)", **known):
    del known["state"]
    return byzccl.attack.craft(honest, own, **known)


def decayed_mean(vectors, model):
    """It also ruins the module, which must be a copy."""
    trainable = nn.utils.parameters_to_vector(p for p in model.parameters() if p.requires_grad)
    for p in model.parameters():
        p.data.zero_()
    return vectors.mean(0) + 0.5 * trainable


def halved_model(vectors, model):
    return nn.utils.parameters_to_vector(model.parameters()) / 2


def noisy(vectors):
    return vectors.mean(0) + 0.01 * vectors.max() * torch.randn(vectors.size(1))


def scalar(vectors):
    return vectors.mean()


def values_and_indices(vectors):
    return vectors.median(0)


def raises(vectors):
    return byzccl.aggregate(vectors, "krum(f=100)")


def needs_more(vectors, tau):
    return vectors.clamp(-tau, tau).mean(0)
