# SPDX-License-Identifier: MIT
"""Learning tasks for an MLP with one hidden layer. An instance serves one training at a time."""

from __future__ import annotations

import functools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from pydoc_data.topics import topics
from typing import Any

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from byzccl.lab import data

Array = NDArray[Any]
Batch = tuple[Array, Array, Array]
"""Inputs, targets and the weights of the loss."""
Models = Callable[[Array], Array]
"""Maps inputs [samples, features] to the outputs [runs, samples, outputs] of several models."""

_TEST_SAMPLES = 2000
_CLASSES, _LETTERS = 10, 28


def normal(rng: Generator, *shape: int) -> Array:
    return rng.standard_normal(shape, dtype=np.float32)


def _softmax(z: Array) -> Array:
    powers: Array = np.exp(z - z.max(-1, keepdims=True))
    return powers / powers.sum(-1, keepdims=True, dtype=powers.dtype)


@functools.cache
def _fashion(is_test: bool) -> tuple[Array, Array]:
    """Returns Fashion-MNIST at 7 x 7 pixels, and the indices [10, images] of each class."""
    own = data.load("fashion-mnist")
    images = own.test_images if is_test else own.train_images
    labels = own.test_labels if is_test else own.train_labels
    pooled = images.reshape(-1, 7, 2, 7, 2).mean((2, 4)).reshape(-1, 49)
    return pooled / pooled.std(), np.argsort(labels, kind="stable").reshape(_CLASSES, -1)


def _images_of(rng: Generator, labels: Array, is_test: bool) -> Array:
    images, by_class = _fashion(is_test)
    chosen: Array = images[by_class[labels, rng.integers(by_class.shape[1], size=labels.shape)]]
    return chosen


@dataclass
class Task(ABC):
    sizes: tuple[int, int, int]
    """These are the widths of the input, the hidden layer and the output."""
    rates: tuple[float, float]
    """The learning rates of SGD and of AdamW."""

    @abstractmethod
    def start(self, rng: Generator) -> float:
        """Draws what stays fixed in a training, and returns an offset for the output's bias."""

    @abstractmethod
    def draw(self, rng: Generator, *shape: int) -> Batch:
        """Returns samples for `shape`, which is the steps, the ranks and the batch."""

    @abstractmethod
    def slope(self, z: Array, y: Array) -> Array:
        """The derivative of the loss by the outputs z."""

    @abstractmethod
    def errors(self, rng: Generator, models: Models) -> Array:
        """Returns the test error of each model."""

    def needs_images(self) -> bool:
        """Whether it reads Fashion-MNIST."""
        return False

    def tolerated(self, healthy: Array) -> Array:
        """The highest error of a run that is not harmed, given that of the healthy plain mean."""
        return 1.15 * healthy


@dataclass
class RareClass(Task):
    """Binary cross-entropy. The error is the mean of the two classes' error rates."""

    one_in: int
    weight: float | None = None
    """That of a positive in the loss. By default it balances the classes."""
    has_prior_bias: bool = False
    """Whether the output's bias begins at the logarithm of the odds."""
    shift: float = 0.6
    """The mean of each feature in the rare class. It is 0 in the other class."""
    label: int | None = None
    """The class of Fashion-MNIST that is rare. Without one, the features are Gaussian."""

    def start(self, rng: Generator) -> float:
        return -math.log(self.one_in) if self.has_prior_bias else 0

    def _inputs(self, rng: Generator, y: Array, is_test: bool) -> Array:
        if self.label is None:
            shifted: Array = normal(rng, *y.shape[:-1], self.sizes[0]) + self.shift * y
            return shifted
        others = (self.label + rng.integers(1, _CLASSES, y.shape[:-1])) % _CLASSES
        return _images_of(rng, np.where(y[..., 0] > 0, self.label, others), is_test)

    def draw(self, rng: Generator, *shape: int) -> Batch:
        y = (rng.random((*shape, 1)) < 1 / self.one_in).astype(np.float32)
        return self._inputs(rng, y, False), y, 1 + y * ((self.weight or self.one_in) - 1)

    def slope(self, z: Array, y: Array) -> Array:
        return np.subtract(1 / (1 + np.exp(-z)), y)

    def errors(self, rng: Generator, models: Models) -> Array:
        y = np.ones((_TEST_SAMPLES, 1), np.float32)
        cut = math.log((self.weight or self.one_in) / self.one_in)
        found, false = (models(self._inputs(rng, each, True)) > cut for each in (y, 0 * y))
        return np.divide(1 - found.mean((1, 2)) + false.mean((1, 2)), 2)

    def needs_images(self) -> bool:
        return self.label is not None

    def tolerated(self, healthy: Array) -> Array:
        return healthy + 0.05


@dataclass
class Regression(Task):
    """The squared error against a noisy teacher network."""

    noise: float = 0.15

    def start(self, rng: Generator) -> float:
        self._teacher = normal(rng, self.sizes[0], 8) / 6, normal(rng, 8, self.sizes[2]) / 2
        return 0

    def _truth(self, x: Array) -> Array:
        return np.matmul(np.tanh(x @ self._teacher[0]), self._teacher[1])

    def draw(self, rng: Generator, *shape: int) -> Batch:
        x = normal(rng, *shape, self.sizes[0])
        y = self._truth(x) + self.noise * normal(rng, *shape, self.sizes[2])
        return x, y, np.full((*shape, 1), 2 / self.sizes[2], np.float32)

    def slope(self, z: Array, y: Array) -> Array:
        return np.subtract(z, y)

    def errors(self, rng: Generator, models: Models) -> Array:
        x = normal(rng, _TEST_SAMPLES, self.sizes[0])
        return np.add(((models(x) - self._truth(x)) ** 2).mean((1, 2)), self.noise**2)


class _Classification(Task):
    """The error is the cross-entropy."""

    @abstractmethod
    def _test_samples(self, rng: Generator) -> tuple[Array, Array]: ...

    def start(self, rng: Generator) -> float:
        return 0

    def slope(self, z: Array, y: Array) -> Array:
        return np.subtract(_softmax(z), y)

    def errors(self, rng: Generator, models: Models) -> Array:
        x, y = self._test_samples(rng)
        return np.negative(np.log((_softmax(models(x)) * y).sum(-1) + 1e-30).mean(1))


@dataclass
class Images(_Classification):
    """The ten classes of Fashion-MNIST."""

    skew: float = 0
    """The share of a rank's labels that come from two classes of its own."""

    def needs_images(self) -> bool:
        return True

    def draw(self, rng: Generator, *shape: int) -> Batch:
        own = (2 * np.arange(shape[1])[:, None] + rng.integers(2, size=shape)) % _CLASSES
        labels = np.where(rng.random(shape) < self.skew, own, rng.integers(_CLASSES, size=shape))
        y = np.eye(_CLASSES, dtype=np.float32)[labels]
        return _images_of(rng, labels, False), y, np.ones((*shape, 1), np.float32)

    def _test_samples(self, rng: Generator) -> tuple[Array, Array]:
        labels = rng.integers(_CLASSES, size=_TEST_SAMPLES)
        return _images_of(rng, labels, True), np.eye(_CLASSES, dtype=np.float32)[labels]


@functools.cache
def _manual() -> Array:
    """Python's manual as codes: 26 letters, a space, and one for all other characters."""
    text = np.frombuffer(" ".join(" ".join(topics.values()).split()).lower().encode(), np.uint8)
    is_letter = (text >= ord("a")) & (text <= ord("z"))
    return np.where(is_letter, text - ord("a"), 26 + (text != ord(" ")))


@dataclass
class Text(_Classification):
    """The next letter from the last two. A batch is one passage."""

    spread: float = 1
    """That of a batch's log-normal weight, which stands for documents of unequal length."""

    def _samples_at(self, places: Array) -> tuple[Array, Array]:
        letters = np.eye(_LETTERS, dtype=np.float32)
        first, second, third = (letters[_manual()[places + k]] for k in range(3))
        return np.concatenate([first, second], -1), third

    def draw(self, rng: Generator, *shape: int) -> Batch:
        first = rng.integers(len(_manual()) - shape[-1] - 2, size=(*shape[:-1], 1))
        weight = np.exp(self.spread * normal(rng, *shape[:-1], 1, 1) - self.spread**2 / 2)
        return *self._samples_at(first + np.arange(shape[-1])), weight

    def _test_samples(self, rng: Generator) -> tuple[Array, Array]:
        return self._samples_at(rng.integers(len(_manual()) - 2, size=_TEST_SAMPLES))
