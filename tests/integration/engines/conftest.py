"""Fixtures for real etcd, PostgreSQL and PgBouncer servers, and a three-node cluster."""

from collections.abc import Iterator

import pytest
from tests.support.pgbouncer import pgbouncer

from comity.chaos.cluster import Cluster
from comity.chaos.targets.etcd import Etcd
from comity.chaos.targets.postgresql import PostgreSQL


@pytest.fixture(scope="module")
def postgresql() -> Iterator[PostgreSQL]:
    if missing := PostgreSQL.missing_dependency():
        pytest.skip(missing)
    with PostgreSQL(1) as server:
        yield server


@pytest.fixture(scope="module")
def pooled_url(postgresql: PostgreSQL) -> Iterator[str]:
    """The URL of `postgresql` through PgBouncer in transaction mode."""
    with pgbouncer(postgresql) as url:
        yield url


@pytest.fixture(scope="module")
def urls(postgresql: PostgreSQL) -> Iterator[dict[str, str]]:
    if missing := Etcd.missing_dependency():
        pytest.skip(missing)
    with Etcd(1) as etcd:
        yield {"etcd": etcd.url, "postgresql": postgresql.url}


@pytest.fixture(scope="module")
def cluster(urls: dict[str, str]) -> Iterator[Cluster]:
    with Cluster(3) as made:
        made.start()
        yield made
