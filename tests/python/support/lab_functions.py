# SPDX-License-Identifier: MIT
"""What a user of the lab might name as module:function."""

from torch import nn


def partly_frozen(side, channels, classes):
    first = nn.Linear(channels * side * side, 8).requires_grad_(False)
    return nn.Sequential(nn.Flatten(), first, nn.Tanh(), nn.Linear(8, classes))


def frozen(**sizes):
    return partly_frozen(**sizes).requires_grad_(False)
