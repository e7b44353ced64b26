"""No fuzzed input crashes a node or makes it exceed its buffer limits."""

import os
from concurrent.futures import ProcessPoolExecutor

import pytest
from tests.unit.security.fuzzing import PORTS, fuzz

SHARES = {"redis": 6_000_000, "peer": 3_000_000, "admin": 1_000_000}
AT_ONCE = 50_000


@pytest.mark.slow
@pytest.mark.parametrize("port", PORTS)
def test_port_survives_thousands_of_fuzzed_inputs(port: str) -> None:
    assert fuzz(port, 1, 6_400) == 6_400


@pytest.mark.soak
def test_ports_survive_ten_million_fuzzed_inputs() -> None:
    tasks = [(port, seed, AT_ONCE) for port, inputs in SHARES.items() for seed in range(inputs // AT_ONCE)]
    with ProcessPoolExecutor(os.cpu_count()) as pool:
        done = sum(pool.map(fuzz, *zip(*tasks, strict=True)))
    assert done == sum(SHARES.values())
    print(f"{done:,} inputs")
