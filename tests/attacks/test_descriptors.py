"""More clients connect than the open file limit allows."""

import socket
from pathlib import Path

from tests.attacks.latency_monitor import cpu_time_s
from tests.support.real_nodes import running_node
from tests.support.waiting import until


def test_idle_clients_cannot_exhaust_file_descriptors_needed_for_storage(tmp_path: Path) -> None:
    with running_node(tmp_path) as node:
        node.open_files = 256
        # Make the storage engine flush constantly, so that it needs new files.
        node.environment = {
            "COMITY_BOUNDS_FLUSH_BYTES": "64kb",
            "COMITY_BOUNDS_FLUSH_INTERVAL_NS": "50ms",
            "COMITY_BOUNDS_LOG_BYTES": "1mb",
            "COMITY_BOUNDS_SEGMENT_BYTES": "256kb",
        }
        node.start().ready()
        assert "fewer clients are taken than bounds.connections says" in node.output()
        connection = node.connect()
        assert connection("SET", "k", "0") == b"OK"
        idle = []
        for _ in range(400):
            client = socket.create_connection(("127.0.0.1", node.port), 10)
            idle.append(client)
        for number in range(100):
            assert connection("SET", f"k{number}", b"x" * 50_000) == b"OK"

        def durable() -> bool:
            status = node.status()
            return status is not None and status["groups"]["default"]["durable"] > 50

        until("the state engine has written", durable)
        before = cpu_time_s(node)
        until("the node answers PING", lambda: connection("PING") == b"PONG")
        assert cpu_time_s(node) - before < 0.5
        for client in idle:
            client.close()
        until("new clients", lambda: node.call("GET", "k") == b"0", retry_on=ConnectionError)
        node.kill()
        node.start().ready()
        assert node.call("STRLEN", "k99") == 50_000
