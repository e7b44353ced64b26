"""`comity etcd` as a process, beside a cluster that loses its leader."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import redis
from tests.support.etcd_calls import Failure, Grpc
from tests.support.waiting import until

from comity.chaos.ports import free_ports
from comity.testing import Cluster

UNKNOWN = Failure(14, "etcdserver: request timed out")
NOT_EXECUTED = Failure(14, "etcdserver: no leader")


def leader_of_the_map(cluster):
    with redis.Redis.from_url(cluster.urls[1]) as client:
        return json.loads(client.execute_command("KEYSPACE", "INFO", "etcd"))["here"]["leader"]


def write_through_a_kill(cluster, client):
    answers, stop = [], Event()

    def write():
        while not stop.is_set():
            answers.append(client.call("Put", key=b"k"))

    def wait_for_writes():
        start = len(answers)
        until("writes succeed", lambda: sum(type(each) is not Failure for each in answers[start:]) > 100, 90)

    with ThreadPoolExecutor(8) as threads:
        writers = [threads.submit(write) for _ in range(8)]
        try:
            wait_for_writes()
            cluster.kill(until("a leader", lambda: leader_of_the_map(cluster)))
            wait_for_writes()
        finally:
            stop.set()
    for each in writers:
        each.result()
    return answers


def test_each_write_is_executed_once_through_a_killed_leader():
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with Cluster() as cluster, Grpc(address) as client:
        command = [sys.executable, "-m", "comity", "etcd", "--url", cluster.url, "--listen", address]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as front:
            try:
                assert front.stdout.readline() == f"ready etcd=http://{address}\n"
                answers = write_through_a_kill(cluster, client)
                (found,) = until("a read", lambda: getattr(client.call("Range", key=b"k"), "kvs", None))
            finally:
                front.terminate()
    revisions = [each.header.revision for each in answers if type(each) is not Failure]
    assert {each for each in answers if type(each) is Failure} <= {UNKNOWN, NOT_EXECUTED}
    assert len(set(revisions)) == len(revisions) <= found.version <= len(revisions) + answers.count(UNKNOWN)
    assert front.returncode == 0
