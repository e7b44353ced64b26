"""`comity import` copies a whole Redis Cluster while clients write to it and slots move."""

import random
import subprocess
import sys
import threading

import pytest
import redis
from tests.support.import_sources import contents, raw_client, source_cluster
from tests.support.real_nodes import running_node
from tests.support.reference_server import server_program

pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(server_program() is None, reason="redis-server 7 is not installed"),
]
KEYS = 3000


def move_slot(ports, slot, source, destination, *, finish=True):
    """Move a slot between two masters. Without `finish`, move half of its keys and leave it migrating."""
    nodes = [raw_client(port=port) for port in ports]
    ids = [node.execute_command("CLUSTER", "MYID") for node in nodes]
    nodes[destination].execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", ids[source])
    nodes[source].execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", ids[destination])
    keys = nodes[source].execute_command("CLUSTER", "GETKEYSINSLOT", slot, 10_000)
    moved = keys if finish else keys[::2]
    nodes[source].execute_command("MIGRATE", "127.0.0.1", ports[destination], "", 0, 5000, "KEYS", *moved)
    for index in (destination, source, 3 - source - destination) if finish else ():
        nodes[index].execute_command("CLUSTER", "SETSLOT", slot, "NODE", ids[destination])


def write_until(stop, client, counts):
    chooser = random.Random(1)
    while not stop.is_set():
        number = chooser.randrange(KEYS)
        client.set(f"key{number}", chooser.random())
        client.delete(f"key{chooser.randrange(KEYS)}")
        client.rpush(f"list{number % 50}", number)
        client.hincrby(f"hash{number % 50}", str(number), 1)
        counts.append(number)


def test_three_master_cluster_is_imported_completely_while_it_is_written(tmp_path):
    with source_cluster(server_program()) as ports, running_node(tmp_path) as node:
        node.start().ready()
        client = redis.RedisCluster(host="127.0.0.1", port=ports[0])
        with client.pipeline() as pipeline:
            for number in range(KEYS):
                pipeline.set(f"key{number}", number)
            for number in range(100):
                pipeline.set(f"{{a}}{number}", number)  # Slot 15495, on the third master.
                pipeline.set(f"{{b}}{number}", number)  # Slot 3300, on the first master.
            pipeline.execute()
        stop, writes, lines = threading.Event(), [], []
        writer = threading.Thread(target=write_until, args=(stop, client, writes))
        writer.start()
        command = [sys.executable, "-u", "-m", "comity", "import", f"redis://127.0.0.1:{ports[1]}"]
        command += ["--url", f"127.0.0.1:{node.port}", "--passes", "1000"]
        try:
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
                for line in process.stdout:
                    lines.append(line)
                    if line.startswith("pass 1:"):
                        writes_after_first_pass = len(writes)
                        move_slot(ports, 15495, 2, 0)
                        move_slot(ports, 3300, 0, 1, finish=False)
                    elif line.startswith("pass 4:"):
                        stop.set()
        finally:
            stop.set()
            writer.join()
        assert process.returncode == 0, lines
        assert len(writes) > writes_after_first_pass
        expected = {key for port in ports for key in raw_client(port=port).execute_command("KEYS", "*")}
        found = contents(raw_client(port=node.port))
        assert set(found) == expected
        assert lines[-1].startswith(f"imported {len(expected):,} keys")
        for key, (kind, _, value) in found.items():
            if kind == b"hash":
                assert dict(zip(value[0], value[1], strict=True)) == client.hgetall(key)
            else:
                assert value == (client.get(key) if kind == b"string" else client.lrange(key, 0, -1))
