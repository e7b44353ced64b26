"""Stores, clients and what runs on them work in a forked child or raise at once, and spare the parent."""

import subprocess
import sys
from pathlib import Path

import pytest

from comity.chaos.cluster import Cluster
from comity.chaos.ports import free_ports


def run(scenario, port, directory):
    command = [sys.executable, Path(__file__).with_name("fork_scenarios.py"), scenario, str(port)]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (0, "done\n"), result.stderr
    assert "Traceback" not in result.stderr, result.stderr


@pytest.fixture(scope="module")
def port():
    with Cluster(1) as cluster:
        cluster.start()
        yield cluster.node(1).endpoint.redis_port


@pytest.mark.parametrize(
    "scenario",
    [
        "inherited_store_raises_and_the_parent_goes_on",
        "child_opens_a_store_of_its_own",
        "store_refuses_the_queues_of_gevent",
        "child_keeps_no_lock_or_socket",
    ],
)
def test_fork_with_an_embedded_store(scenario, tmp_path):
    run(scenario, free_ports(1)[0], tmp_path)


@pytest.mark.parametrize(
    "scenario",
    [
        "clients_have_their_own_connections_and_request_ids",
        "child_neither_holds_nor_ends_what_the_parent_holds",
        "preloaded_client_works_under_gevent",
    ],
)
def test_fork_with_a_client(scenario, port, tmp_path):
    run(scenario, port, tmp_path)
