"""Random sequences of `comity deploy` tasks on fake hosts. A failure shows each command with its output."""

import random

import pytest
from tests.deployments.life import STEPS, Life

pytestmark = pytest.mark.slow
LIVES = 3


@pytest.mark.parametrize("seed", range(LIVES))
def test_deployment_agrees_with_the_truth_after_each_kind_of_step(seed, tmp_path, monkeypatch):
    steps = random.Random(0).sample(STEPS, len(STEPS))
    Life(tmp_path, seed, monkeypatch).run(steps[seed::LIVES])


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10, 40))
def test_deployment_agrees_with_the_truth_after_random_steps(seed, tmp_path, monkeypatch):
    Life(tmp_path, seed, monkeypatch).run(random.Random(seed).choices(STEPS, k=10))
