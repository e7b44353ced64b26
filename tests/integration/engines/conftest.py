"""Fixtures for real etcd and PostgreSQL servers and a three-node cluster."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from comity.chaos.cluster import Cluster
from comity.chaos.targets.etcd import Etcd
from comity.chaos.targets.postgresql import PostgreSQL


@pytest.fixture(scope="module")
def urls() -> Iterator[dict[str, str]]:
    if missing := Etcd.missing_dependency() or PostgreSQL.missing_dependency():
        pytest.skip(missing)
    with Etcd(1) as etcd, PostgreSQL(1) as postgresql:
        yield {"etcd": etcd.url, "postgresql": postgresql.url}


@pytest.fixture(scope="module")
def cluster(urls: dict[str, str]) -> Iterator[Cluster]:
    with Cluster(3) as made:
        made.start()
        yield made
