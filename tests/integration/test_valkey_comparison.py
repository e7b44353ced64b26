"""A sample of `python -m tests.differential`: three nodes answer generated commands as Valkey 9 does."""

from collections.abc import Iterator

import pytest
from tests.differential.comparison import Comparison
from tests.differential.servers import InMemory, Server, comity_processes, valkey, valkey_program

from comity.formats.resp import integer
from comity.simulator.commands.steps import Pipeline, Transaction, command
from comity.simulator.commands.text import show
from comity.store.types.hashes import commands as hashes

pytestmark = pytest.mark.stable_leader


@pytest.fixture(scope="module")
def reference() -> Iterator[Server]:
    if (program := valkey_program()) is None:
        pytest.skip("valkey-server 9 is not installed")
    with valkey(program) as server:
        yield server


@pytest.mark.parametrize(
    ("seeds", "steps"),
    [
        pytest.param(range(12), 30, id="sample"),
        pytest.param(range(12, 300), 100, marks=pytest.mark.soak, id="campaign"),
    ],
)
def test_generated_commands_get_the_same_replies_and_data(
    reference: Server, seeds: range, steps: int
) -> None:
    with comity_processes() as cluster:
        comparison = Comparison(cluster, reference)
        for seed in seeds:
            failure = comparison.check(seed, comparison.steps(seed, steps), shrink_runs=100)
            assert failure is None, str(failure)


def test_wrong_reply_is_found_and_shrunk(reference: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hashes, "number", lambda count: integer(count + (count == 2)))
    writes = [command("HSETNX", "h0", field, 1) for field in "ab"]
    steps = [Pipeline((command("GET", "s0"), *writes)), Transaction((command("PING"), command("HLEN", "h0")))]
    failure = Comparison(InMemory(), reference).check(0, steps, shrink_runs=100)
    assert failure is not None
    assert list(map(show, failure.steps)) == ["HSETNX h0 a 1", "HSETNX h0 b 1", "HLEN h0"]
