"""The manual's lock for any Redis client, extracted from its page and run against an in-memory node."""

import re
from pathlib import Path

import pytest
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster
from tests.support.memory_redis import connect
from tests.support.settled_cluster import settled_cluster

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[3] / "docs/developing/leases.md").read_text(encoding="utf-8")
QUEUED = b"QUEUED"


@pytest.fixture
def cluster():
    return settled_cluster(Cluster(1))


@pytest.fixture
def client(cluster):
    return connect(cluster)


@pytest.fixture
def run(cluster):
    """A function that sends the lines of a block on one connection, and returns the replies."""
    connection = Client(cluster)
    return lambda block: [connection(line) for line in block.splitlines()]


def test_lock_commands_exclude_a_rival_and_give_it_a_higher_token(run, client):
    acquire, keep = re.findall(r"```text\n(.*?)```", PAGE, re.DOTALL)
    rival_acquire, rival_keep = (each.replace("worker-1", "worker-2") for each in (acquire, keep))
    assert run(acquire) == [OK, QUEUED, QUEUED, [OK, 1]]
    assert run(rival_acquire)[-1][0] is None
    assert run(rival_keep) == [None, 0]
    renew, release = keep.splitlines()
    client.expire("lock", 1000)
    assert run(renew) == [OK]
    assert 0 < client.ttl("lock") <= 10
    assert run(release) == [1]
    assert run(rival_acquire)[-1] == [OK, 3]
    assert 0 < client.ttl("lock") <= 10
