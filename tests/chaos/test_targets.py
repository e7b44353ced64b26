"""Fault injection and `comity chaos --target` against real etcd and PostgreSQL servers."""

import json
import random
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from comity.chaos.targets import postgresql
from comity.chaos.targets.comity_etcd import ComityEtcd
from comity.chaos.targets.etcd import Etcd
from comity.chaos.targets.postgresql import PostgreSQL

pytestmark = pytest.mark.slow
needs_etcd = pytest.mark.skipif(bool(Etcd.missing_dependency()), reason=Etcd.missing_dependency())
needs_postgresql = pytest.mark.skipif(
    bool(PostgreSQL.missing_dependency()), reason=PostgreSQL.missing_dependency()
)


def write(cluster: PostgreSQL, key: str, cancels: bool = False) -> None:
    with closing(postgresql.Client(cluster.primary, cancels)) as client:
        client.set(key, "1")


def keys(cluster: PostgreSQL) -> set[str]:
    return {key for (key,) in cluster.sql("SELECT key FROM chaos.items")}


@needs_postgresql
@pytest.mark.soak
def test_synchronous_failover_keeps_only_writes_confirmed_by_a_standby() -> None:
    with PostgreSQL(3, replication="synchronous") as cluster:
        _, behind, ahead = cluster.nodes
        cluster.stop_replication_to([behind])
        write(cluster, "confirmed")
        cluster.stop_replication_to([ahead])
        write(cluster, "cancelled", cancels=True)
        with pytest.raises(ConnectionError):
            write(cluster, "unanswered")
        assert keys(cluster) == {"confirmed", "cancelled"}
        cluster.restart()
        assert keys(cluster) == {"confirmed", "cancelled", "unanswered"}
        ahead.kill()
        cluster.fail_over()
        assert cluster.primary is ahead
        assert keys(cluster) == {"confirmed"}
        cluster.restore()
        cluster.wait_ready()
        with closing(cluster.connect(random.Random(1), False)) as client:
            assert [client.swap("confirmed", "1", new) for new in "23"] == [True, False]
            assert client.get("confirmed") == "2"
            cluster.primary.pause()  # This must also pause the backend process of the open connection.
            with pytest.raises(ConnectionError):
                client.get("confirmed")
    cluster.restore()  # A nemesis may call this after the cluster is closed.
    assert not cluster.directory.exists()
    assert not any(node.running for node in cluster.nodes)


def chaos(folder: Path, words: str) -> tuple[int, dict[str, Any]]:
    command = [sys.executable, "-m", "comity", "chaos", "--json", "--rate=60", "--seed=1"]
    done = subprocess.run([*command, *words.split()], capture_output=True, text=True, cwd=folder, check=False)
    assert done.stdout, done.stderr
    found = json.loads(done.stdout)
    if found["kept"]:
        shutil.rmtree(found["kept"])
    assert found["faults"]
    assert found["writes"]["acknowledged"]
    return done.returncode, found


@needs_etcd
def test_etcd_stays_linearizable_when_members_are_killed(tmp_path: Path) -> None:
    code, found = chaos(tmp_path, "--target etcd --faults kill --minutes 0.07")
    assert (code, found["problems"]) == (0, [])
    assert found["target"]["settings"] == {"reads": "linearizable"}


@pytest.mark.skipif(bool(ComityEtcd.missing_dependency()), reason=ComityEtcd.missing_dependency())
def test_etcd_fronts_stay_linearizable_when_they_and_the_nodes_are_killed(tmp_path: Path) -> None:
    code, found = chaos(tmp_path, "--target comity-etcd --faults kill,pause --minutes 0.12")
    assert (code, found["problems"]) == (0, [])


@needs_postgresql
@pytest.mark.soak
@pytest.mark.parametrize(("replication", "loses"), [("asynchronous", True), ("synchronous", False)])
def test_only_asynchronous_replication_loses_acknowledged_writes(
    tmp_path: Path, replication: str, loses: bool
) -> None:
    _, found = chaos(tmp_path, f"--target postgresql --setting replication={replication} --minutes 1")
    assert bool(found["anomalies"]["lost"]) is loses
    assert bool(found["writes"]["unaccounted"]) is loses
