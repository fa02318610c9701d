# SPDX-License-Identifier: MIT
"""Saves, seeds and restores the random generators of torch, `random` and numpy."""

from __future__ import annotations

import random
import sys
import zlib
from typing import Any

import torch


def is_generator(value: object) -> bool:
    numpy = sys.modules.get("numpy.random")
    of_numpy = (numpy.RandomState, numpy.Generator) if numpy else ()
    if value is random or (numpy and value is numpy):  # A module stands for its global generator.
        return True
    is_seeded = not isinstance(value, random.SystemRandom)
    return is_seeded and isinstance(value, (torch.Generator, random.Random, *of_numpy))


def global_generators(device: torch.device) -> list[Any]:
    """Returns the generators that a pass on `device` uses unless it names another."""
    found: list[Any] = [torch.default_generator, random]
    if device.type == "cuda":
        found.append(torch.cuda.default_generators[device.index])
    if numpy := sys.modules.get("numpy.random"):
        found.append(numpy)
    return found


def state_of(generator: Any) -> Any:
    if hasattr(generator, "getstate"):
        return generator.getstate()
    if hasattr(type(generator), "bit_generator"):
        return generator.bit_generator.state
    return generator.get_state()


def set_state(generator: Any, state: Any) -> None:
    if hasattr(generator, "getstate"):
        generator.setstate(state)
    elif hasattr(type(generator), "bit_generator"):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)


def seed(generator: Any, number: int) -> None:
    if isinstance(generator, torch.Generator):
        generator.manual_seed(number)
    elif hasattr(type(generator), "bit_generator"):
        generator.bit_generator.state = type(generator.bit_generator)(number).state
    else:
        generator.seed(number)


def position(device: torch.device) -> int:
    """Returns a number that differs between ranks that have drawn more or fewer random numbers.

    It advances the generators.
    """
    draws = [random.random(), torch.rand(2, device="cpu").tolist()]
    draws.append(torch.rand(2, device=device).tolist())
    return zlib.crc32(str(draws).encode())
