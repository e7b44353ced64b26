"""Fuzzes every port of a cluster under load with nearly valid input. See `tests.attacks.fuzz`."""

from itertools import islice
from pathlib import Path

import pytest
from tests.attacks.fuzz import admin_port, peer_port, redis_port
from tests.attacks.fuzz.attacker import PORTS
from tests.attacks.fuzz.trial import trial

QUICK_S = 1.0
SOAK_S = 600.0


@pytest.mark.parametrize(
    "conversations",
    [
        redis_port.conversations,
        admin_port.conversations,
        lambda seed: peer_port.unauthenticated_conversations(seed, 3),
    ],
)
def test_same_seed_generates_same_input(conversations: object) -> None:
    assert callable(conversations)
    first, again, other = (list(islice(conversations(seed), 50)) for seed in (1, 1, 2))
    assert first == again != other


@pytest.mark.slow
def test_fuzzing_causes_no_crash_stall_or_lost_write(tmp_path: Path) -> None:
    with trial(tmp_path, {}) as cluster:
        assert not cluster.attack(("redis", "stranger", "admin"), QUICK_S, 1, print)


@pytest.mark.soak
@pytest.mark.parametrize("attacker", [attacker for attackers in PORTS.values() for attacker in attackers])
def test_long_fuzzing_of_every_replication_mode_causes_no_failure(tmp_path: Path, attacker: str) -> None:
    with trial(tmp_path) as cluster:
        assert not cluster.attack((attacker,), SOAK_S, 1, print)
