# SPDX-License-Identifier: MIT
"""Under attack the mean fails to train, while the robust rules train and exclude the attackers."""

import functools

import numpy as np
import pytest

from byzccl.lab.data import CLASSES, Dataset
from byzccl.lab.demo.coordinator import team
from byzccl.lab.demo.runs import BASELINE, DemoResult, DemoSettings, Run, fit

ATTACK = "sign_flip(scale=10)"
SELECTORS = ["krum", "guarded_mean", "mda"]
ROBUST = [*SELECTORS, "median", "multi_krum", "bulyan", "geometric_median", "trimmed_mean"]
SETTINGS = DemoSettings(workers=7, steps=20, batch=256, lr=0.08, model="mlp", evaluations=1, seed=7)


def blobs(side: int = 8, spread: float = 2.0) -> Dataset:
    """Returns a quickly learned task: each image is one of ten random images plus noise."""
    random = np.random.default_rng(3)
    centres = random.standard_normal((CLASSES, side, side))

    def draw(count: int) -> tuple[np.ndarray, np.ndarray]:
        labels = random.integers(0, CLASSES, count)
        noise = spread * random.standard_normal((count, side, side))
        return (centres[labels] + noise).astype(np.float32)[:, None], labels

    return Dataset("blobs", *draw(8000), *draw(2000))


@pytest.fixture(scope="module")
def trained():
    """Returns a function that trains once with a rule, with or without the attack."""
    with team(SETTINGS, blobs()) as workers:

        @functools.cache
        def train(name: str, attacked: bool) -> DemoResult:
            rule, f = fit(name, SETTINGS.workers, SETTINGS.byzantine)
            byzantine = list(range(SETTINGS.workers - f, SETTINGS.workers))
            return workers.train(Run(rule, ATTACK if attacked else "none", byzantine))

        yield train


def test_the_mean_learns_without_and_breaks_under_attack(trained):
    assert trained(BASELINE, False).accuracy >= 0.8
    assert trained(BASELINE, True).accuracy <= 0.3


@pytest.mark.parametrize("name", ROBUST)
def test_a_robust_rule_learns_as_well_under_attack(trained, name):
    clean, attacked = trained(name, False), trained(name, True)
    assert clean.accuracy >= 0.75
    assert attacked.accuracy >= clean.accuracy - 0.05


@pytest.mark.parametrize("name", SELECTORS)
def test_the_attackers_are_left_out(trained, name):
    result = trained(name, True)
    assert len(result.weights) == SETTINGS.steps
    steps = sum(all(step[rank] == 0 for rank in result.byzantine) for step in result.weights)
    assert steps >= 0.95 * SETTINGS.steps


def test_guarded_mean_without_attack_is_the_mean(trained):
    guarded = trained("guarded_mean", False)
    assert guarded.exclusion(list(range(SETTINGS.workers))) == 0
    assert abs(guarded.accuracy - trained(BASELINE, False).accuracy) <= 0.02


@pytest.mark.parametrize("attacked", [False, True])
@pytest.mark.parametrize("name", ROBUST)
def test_replicas_stay_identical_and_nothing_fails_closed(trained, name, attacked):
    result = trained(name, attacked)
    assert result.replicas_identical
    assert result.failed_steps == 0
    assert len(result.losses) == SETTINGS.steps
