"""Random sequences of `comity deploy` tasks on fake hosts. A failure shows each command with its output."""

import random

import pytest
from tests.deployments.life import STEPS, Life

pytestmark = pytest.mark.slow
LIVES = 3


@pytest.mark.parametrize("seed", range(LIVES))
def test_deployment_agrees_with_the_truth_after_each_kind_of_step(seed, tmp_path, monkeypatch):
    steps = [each for each in STEPS if "_during_" not in each]  # The next test has those.
    random.Random(0).shuffle(steps)
    Life(tmp_path, seed, monkeypatch).run(steps[seed::LIVES])


@pytest.mark.parametrize("task", ["change_of_target", pytest.param("restore", marks=pytest.mark.soak)])
def test_first_copy_of_the_secrets_restores_the_backup_of_a_killed_task(task, tmp_path, monkeypatch):
    life = Life(tmp_path, 1, monkeypatch, interrupted_share=0, outdated_share=1)
    monkeypatch.setattr(life, "_outdated_copy", lambda: life._copy(life.copies[0]))
    life.run(["configure", f"lose_all_hosts_during_a_{task}"])


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10, 40))
def test_deployment_agrees_with_the_truth_after_random_steps(seed, tmp_path, monkeypatch):
    Life(tmp_path, seed, monkeypatch).run(random.Random(seed).choices(STEPS, k=10))
