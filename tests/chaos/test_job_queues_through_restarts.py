"""Celery, RQ and BullMQ, with their default settings, while their own node or gateway restarts gracefully.

The workers have one fixed address, and the jobs are short, so that many are popped close to a restart. Jobs
keep arriving from producers at a node that stays up, and from others that connect as the workers do.
`pytest -rP` prints the counts. `test_recipe.py` covers longer jobs, HAProxy and Sentinel.
"""

import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing, suppress

import pytest
from tests.support.job_queues import PATIENCE_S, SupervisedQueues, gateway_to

from comity.chaos.cluster import Cluster
from comity.chaos.network import Loopback

POPS = {"celery": "brpop", "rq": "blmove", "bullmq": "bzpopmin"}
"""The command in which a worker of each library waits for a job."""
JOBS, RESTARTS, WORKERS = 1000, 10, 3
BACKLOG = 8
JOB_S = 0.01


class CountedQueues(SupervisedQueues):
    def counts(self, library):
        sent, ran = (
            Counter({job: times for (owner, job), times in self.jobs(state).items() if owner == library})
            for state in ("sent", "ran")
        )
        return {
            "acknowledged": len(sent),
            "lost": len(sent - ran),
            "doubled": ran.total() - len(ran),
            "exits": self.exits(library),
        }


@pytest.fixture
def cluster(tmp_path):
    with Cluster(3, network=Loopback(range(1, 5)), directory=tmp_path / "cluster") as cluster:
        cluster.start(PATIENCE_S)
        yield cluster


@pytest.fixture
def gateway(cluster):
    with ExitStack() as stack:
        stack.callback((node := gateway_to(cluster)).kill)
        node.start()
        cluster.wait_ready(PATIENCE_S, [node])
        yield node


def url_of(node):
    return f"redis://{node.endpoint.redis_address}"


def idle_workers(nodes):
    """Return the node at which a worker of each library waits."""
    with nodes[0].client(PATIENCE_S) as client:  # The list covers the whole cluster.
        blocked = {each["cmd"]: each["laddr"] for each in client.client_list() if "b" in each["flags"]}
    by_address = {node.endpoint.redis_address: node for node in nodes}
    homes = {library: by_address[blocked[pop]] for library, pop in POPS.items() if pop in blocked}
    return homes if len(homes) == len(POPS) else None


def restart(node, queues):
    """The node's own producers ignore the backlog meanwhile, or they would be idle when it closes."""
    files = [queues.directory / f"{library}-producer1.unlimited" for library in POPS]
    for file in files:
        file.touch()
    assert node.stop() == 0
    for file in files:
        file.unlink()
    node.start()


def move_leader(cluster, queues, node):
    command = ["member", "transfer", str(node.number), "--url", url_of(node)]
    subprocess.run([sys.executable, "-m", "comity", *command], check=True, timeout=PATIENCE_S)
    queues.wait(f"{node.name} leads", lambda: cluster.leader() is node)


def unfinished(node):
    """Return how many jobs each library records as in progress. It would later repeat them or fail them."""
    with node.client(PATIENCE_S) as client:
        return {
            "celery": client.hlen("unacked"),
            "rq": client.zcard("rq:wip:default") + client.llen("rq:queue:default:intermediate"),
            "bullmq": client.llen("bull:steady:active"),
        }


@pytest.mark.soak
@pytest.mark.parametrize("setup", ["address", "gateway"])
def test_graceful_restarts_of_the_workers_node_lose_no_job(cluster, gateway, tmp_path, setup):
    url, bystander = {
        "address": (url_of(cluster.node(1)), gateway),
        "gateway": (url_of(gateway), cluster.node(1)),
    }[setup]
    nodes, producer_urls = [*cluster.nodes, gateway], [url_of(bystander), url]
    restarted = Counter(dict.fromkeys(POPS, 0))
    with closing(CountedQueues(tmp_path, POPS, producer_urls, [url] * WORKERS, BACKLOG, JOB_S)) as queues:
        while restarted[library := min(POPS, key=restarted.get)] < RESTARTS:
            homes = queues.wait("the workers are idle", lambda: idle_workers(nodes))
            queues.start_producers()
            done = min(queues.counts(each)["acknowledged"] for each in POPS)
            queues.run_more(max(3, (restarted[library] + 1) * JOBS // RESTARTS - done))
            node = homes[library]
            assert node.endpoint.redis_address in url
            restart(node, queues)
            restarted.update(each for each in POPS if homes[each] is node)
            queues.wait_healthy(nodes)
            queues.run_more(3)
            move_leader(cluster, queues, cluster.node(cluster.wait_leader().number % 3 + 1))
            queues.pause_producers()
        with suppress(AssertionError):  # The counts say what is missing.
            queues.drain()
            queues.wait("no job is in progress", lambda: not any(unfinished(bystander).values()))
        counts = {each: queues.counts(each) | {"unfinished": unfinished(bystander)[each]} for each in POPS}
    for library, found in counts.items():
        print(setup, library, f"restarts={restarted[library]}", *(f"{key}={found[key]}" for key in found))
    assert any(name.startswith("celery-worker") for name in queues.complaints()), "no worker was disconnected"
    for found in counts.values():
        assert found.pop("acknowledged") >= JOBS
        assert not any(found.values()), counts
