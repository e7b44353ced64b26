"""`comity probe` detects a violation within seconds when one real node has a deliberate bug and slow links.

`make soak` runs all but the first.
"""

import itertools
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import redis
from tests.support.faulty_nodes import PatchedNodes
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.simulator.mutants import mutant_named

DETECTION_TIMEOUT_S = 120.0
"""Each burst of the probe takes over a second here, and exposes the bug only by chance."""
BUGGY = """
from comity.server.peers.client import PeerLink
from comity.simulator.mutants import mutant_named
from comity.simulator.mutants.mutation import inserted

write = PeerLink.write


def write_late(self, frame):
    if 1 not in (self.auth.node, self.peer):
        write(self, frame)
    elif not os.path.exists({cut!r}):
        self.auth.driver.loop.call_later({late_s}, write, self, frame)


PeerLink.write = write_late
if NODE == 1:
    bug = inserted(mutant_named({name!r}))
    bug.__enter__()
"""
"""Code for every node: node 1 runs the mutant, and its traffic is delayed, or dropped while the cut file
exists.
"""


def lead(cluster: Cluster, keyspace: str, node: int) -> None:
    """Transfer leadership of the keyspace to `node`, if its protocol supports that."""
    with suppress(redis.RedisError), cluster.node(2).client(2.0) as client:
        client.execute_command("KEYSPACE", "LEAD", keyspace, str(node))


def partition_repeatedly(cluster: Cluster, keyspace: str, cut: Path, ended: threading.Event) -> None:
    """Repeatedly partition node 1, heal the partition, and make node 1 the leader again."""
    while not ended.wait(1.5):
        cut.touch()
        ended.wait(2.0)
        cut.unlink()
        ended.wait(1.0)
        lead(cluster, keyspace, 1)


def alternate_leaders(cluster: Cluster, keyspace: str, _: Path, ended: threading.Event) -> None:
    """Alternate leadership between nodes 1 and 2."""
    for turn in itertools.count():
        if ended.wait(1.0):
            return
        lead(cluster, keyspace, 1 + turn % 2)


@pytest.mark.parametrize(
    ("name", "late_s", "fault"),
    [
        ("paxos-reads-from-one", 0.1, None),
        pytest.param("paxos-accepted-by-one", 0.1, None, marks=pytest.mark.soak),
        pytest.param("quorum-reads-too-few", 0.1, None, marks=pytest.mark.soak),
        pytest.param("quorum-writes-too-few", 0.1, None, marks=pytest.mark.soak),
        pytest.param("chain-dirty-reads", 0.1, None, marks=pytest.mark.soak),
        pytest.param("gossip-ignores-tokens", 0.1, None, marks=pytest.mark.soak),
        pytest.param("gossip-overwrites", 0.3, None, marks=pytest.mark.soak),
        pytest.param("deposed-leader-reads", 0.1, alternate_leaders, marks=pytest.mark.soak),
        pytest.param("commits-alone", 0.0, partition_repeatedly, marks=pytest.mark.soak),
        pytest.param("chain-serves-when-cut-out", 0.0, partition_repeatedly, marks=pytest.mark.soak),
        pytest.param("chain-trusts-the-tail-alone", 0.0, partition_repeatedly, marks=pytest.mark.soak),
        pytest.param("primary-backup-reads-unconfirmed", 0.0, partition_repeatedly, marks=pytest.mark.soak),
    ],
)
def test_probe_detects_mutant_on_one_node(
    name: str, late_s: float, fault: Callable[..., None] | None, tmp_path: Path
) -> None:
    keyspace = mutant_named(name).protocol
    kept, cut, ended = tmp_path / "kept", tmp_path / "cut", threading.Event()
    patch = BUGGY.format(name=name, cut=str(cut), late_s=late_s)
    with Cluster(3, network=PatchedNodes(range(1, 4), tmp_path, patch, where=(1, 2, 3))) as cluster:
        cluster.start()
        cluster.change("KEYSPACE", "CREATE", keyspace, "REPLICATION", keyspace)
        lead(cluster, keyspace, 1)
        urls = ",".join(endpoint.redis_address for endpoint in cluster.endpoints)
        words = ("--url", f"redis://{urls}", "--rate", "30", "--keep", str(kept), "--keyspace", keyspace)
        watch = subprocess.Popen([sys.executable, "-m", "comity", "probe", *words])
        fault_thread = threading.Thread(target=fault, args=(cluster, keyspace, cut, ended))
        fault_thread.start()
        try:
            until("the probe keeps a history", lambda: any(kept.glob("*.jsonl")), DETECTION_TIMEOUT_S)
        finally:
            ended.set()
            fault_thread.join()
            watch.terminate()
            watch.wait(60)
    histories = sorted(kept.glob("*.jsonl"))
    command = [sys.executable, "-m", "comity", "check", str(histories[0])]
    assert subprocess.run(command, check=False).returncode == 1, "comity check confirms the violation"
