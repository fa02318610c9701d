# SPDX-License-Identifier: MIT
"""Small classifiers."""

from __future__ import annotations

import inspect
import math

import torch
from torch import nn

from byzccl.lab import named
from byzccl.lab.data import CLASSES
from byzccl.lab.resnet import resnet18

MODELS = ("cnn", "mlp", "logistic", "resnet18", "strided_cnn")


def build(name: str, shape: tuple[int, ...], seed: int, classes: int = CLASSES) -> nn.Module:
    """A model for samples [batch, *shape] that returns [batch, classes].

    The same seed gives the same parameters. `name` is one of MODELS or "module:function". The
    function is called after torch's generator is seeded, and returns the nn.Module. Raises
    ValueError for an unknown name, samples that do not suit the model, a model without trainable
    parameters, or one with running statistics (BatchNorm): those are not gradients, so no rule
    would protect them.
    """
    torch.manual_seed(seed)
    if named.is_function(name):
        return of_user(name, shape, classes)
    if name not in MODELS:
        raise ValueError(f'unknown model "{name}"; known: {", ".join(MODELS)}, module:function')
    values, flatten = math.prod(shape), nn.Flatten() if shape else nn.Unflatten(0, (-1, 1))
    if name == "mlp":
        return nn.Sequential(flatten, nn.Linear(values, 64), nn.ReLU(), nn.Linear(64, classes))
    if name == "logistic":
        return nn.Sequential(flatten, nn.Linear(values, classes))
    if len(shape) != 3:
        raise ValueError(
            f"{name} needs pictures [channels, height, width], got samples {list(shape)}: take "
            "mlp, logistic or module:function"
        )
    channels, height, width = shape
    if name == "cnn":
        if (side := min(height, width)) < 4:
            raise ValueError(f"cnn needs pictures of side >= 4, got {side}")
        return nn.Sequential(
            nn.Conv2d(channels, 8, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(8, 16, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(16 * (height // 4) * (width // 4), 64),
            nn.ReLU(),
            nn.Linear(64, classes),
        )
    if name == "strided_cnn":
        return nn.Sequential(
            nn.Conv2d(channels, 16, 3, stride=2, padding=1, bias=False),
            nn.BatchNorm2d(16, track_running_stats=False),
            nn.ReLU(),
            nn.Conv2d(16, 32, 3, stride=2, padding=1, bias=False),
            nn.BatchNorm2d(32, track_running_stats=False),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(32 * ((height + 3) // 4) * ((width + 3) // 4), classes),
        )
    return resnet18(channels, classes)


def of_user(text: str, shape: tuple[int, ...], classes: int) -> nn.Module:
    """Calls the function with `classes`, and with `side` and `channels` or else with `shape`."""
    function = named.function(text)
    given: dict[str, object] = {"shape": shape, "classes": classes}
    try:
        signature = inspect.signature(function)
        if len(shape) == 3 and shape[1] == shape[2] and "shape" not in signature.parameters:
            given = {"side": shape[1], "channels": shape[0], "classes": classes}
        signature.bind(**given)
    except (TypeError, ValueError) as error:
        raise ValueError(
            f'"{text}" must take {", ".join(given)} for samples {list(shape)}: {error}'
        ) from None
    model = function(**given)
    if not isinstance(model, nn.Module):
        raise ValueError(f'"{text}" must return an nn.Module, got {type(model).__name__}')
    if not any(p.requires_grad for p in model.parameters()):
        raise ValueError(f'"{text}" has nothing to train: no parameter has requires_grad=True')
    for name, module in model.named_modules():
        if getattr(module, "running_mean", None) is not None:
            raise ValueError(
                f'"{text}": {name} ({type(module).__name__}) keeps running statistics, which no '
                "rule guards: take GroupNorm, or track_running_stats=False"
            )
    return model
