"""Puts one real node of three into a bad state, while the other two serve."""

import os
import shutil
from contextlib import contextmanager
from functools import partial

import redis
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.chaos.network import Loopback
from comity.learn.tour.tcp_proxy import PartitionProxy

DEAD, HUNG, CUT_OFF, REFUSED, FAR_BEHIND = STATES = ("dead", "hung", "cut-off", "refused", "far-behind")
SLOW_TRANSFERS = {
    "log_bytes": 4 << 20,
    "segment_bytes": 1 << 20,
    "retained_log_bytes": 100_000,
    "backlog_bytes": 1,
    "transfer_rate_bytes": 1000,
}
"""The `[bounds]` under which a node that has missed `BALLAST` needs a snapshot, and many minutes for it."""
BALLAST = {f"ballast:{number}": 100_000 for number in range(20)}
"""The size of each key that a node which is far behind has missed."""
PATIENCE_S = 60.0


@contextmanager
def cluster_with_bad_node(directory, state, number, prepare=lambda cluster: None, **options):
    """Yield a `Cluster` with these options, whose node `number` went bad after `prepare(cluster)`."""
    network = Loopback((1, 2, 3))
    proxy = PartitionProxy({node: network.endpoint(node).peer_port for node in (1, 2, 3)})
    settings, bounds = directory / "nodes.toml", SLOW_TRANSFERS if state == FAR_BEHIND else {}
    settings.write_text("reserve_bytes = 0\n[bounds]\n" + "".join(f"{k} = {v}\n" for k, v in bounds.items()))
    cluster = Cluster(
        network=network,
        directory=directory,
        options=["--config", str(settings)],
        proxy_ports={node: proxy.port(node) for node in (1, 2, 3)} if state == CUT_OFF else None,
        **options,
    )
    try:
        cluster.start(PATIENCE_S)
        prepare(cluster)
        node = cluster.node(number)
        others = [each for each in cluster.nodes if each is not node]
        spoil(node, state, others, proxy)
        for each in others:
            call(each, "SET", "spoiled", state)
        yield cluster
    finally:
        cluster.close()
        proxy.close()


def spoil(node, state, others, proxy=None):
    """Put a `comity.chaos.cluster.Node` into a state.

    `CUT_OFF` needs the `PartitionProxy` through which the nodes connect, and `FAR_BEHIND` needs other nodes
    with `SLOW_TRANSFERS`. Clients can reach the node in those states, and in `REFUSED`.
    """
    if state == DEAD:
        node.kill()
    elif state == HUNG:
        node.pause()
    elif state == CUT_OFF:
        proxy.partitioned_nodes.add(node.number)
        until("the node notices", lambda: not node.healthy(), PATIENCE_S)
    elif state == REFUSED:
        _return_on_old_copy(node)
    else:
        _return_far_behind(node, others)


def call(node, *words):
    """Repeat a command at a node until it succeeds, and return the reply."""
    with node.client() as client:
        return until(
            f"{words[0]} succeeds",
            lambda: [client.execute_command(*words)],
            PATIENCE_S,
            retry_on=redis.RedisError,
        )[0]


def _return_on_old_copy(node):
    copy, seconds = node.data.with_suffix(".copy"), set()
    node.stop()
    shutil.copytree(node.data, copy)
    node.start()

    def has_announced_progress():
        call(node, "SET", "progress", len(seconds))
        seconds.add((node.status() or {}).get("uptime_s"))  # A stall of the machine adds only one.
        return len(seconds - {None}) >= 3

    until("the end of the writes", has_announced_progress, PATIENCE_S)
    node.kill()
    shutil.rmtree(node.data)
    copy.rename(node.data)
    node.start()
    until("the refusal", lambda: "outdated" in (node.status() or {}).get("health", ""), PATIENCE_S)


def _return_far_behind(node, others):
    def log_of(each):
        return (each.status() or {}).get("groups", {}).get("default", {})

    def has_outrun_the_log():
        for key, size in BALLAST.items():
            call(others[0], "SET", key, os.urandom(size))
        return all(log_of(each).get("base", 0) > last for each in others)

    node.stop()
    call(others[0], "SET", "progress", 0)
    last = max(until("a status", partial(log_of, each), PATIENCE_S)["last"] for each in others)
    until("the others have dropped the entries", has_outrun_the_log, PATIENCE_S, pause_s=0.3)
    node.start()
    # A leader also reports that a node is catching up while that node is still down.
    until("the node answers", node.status, PATIENCE_S)
    until("the snapshot begins", lambda: any(log_of(each).get("catching_up") for each in others), PATIENCE_S)
