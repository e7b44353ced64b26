"""Two PostgreSQL servers under Patroni, which keeps its leader lock and configuration in etcd's API."""

import json
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from tests.support.etcd_endpoints import fetch_json, installed, running
from tests.support.waiting import until

from comity.chaos.ports import free_ports
from comity.chaos.targets.postgresql import find_bin_directory

TTL_S = 20
"""The shortest that Patroni accepts."""
TIMEOUT_S = 90
INSTALL = "python3 -m venv /opt/patroni && /opt/patroni/bin/pip install 'patroni[etcd3]' 'psycopg[binary]'"


class Server:
    """A Patroni process and its PostgreSQL."""

    def __init__(self, name, directory, addresses):
        self.name = name
        self.port, api_port = free_ports(2)
        self.api = f"127.0.0.1:{api_port}"
        self.file = directory / f"{name}.yml"
        self.data = directory / name
        self.process = None
        self.configure(addresses)

    def configure(self, addresses):
        address = f"127.0.0.1:{self.port}"
        settings = {
            "scope": "pair",
            "name": self.name,
            "etcd3": {"hosts": addresses},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": TTL_S, "loop_wait": 1, "retry_timeout": 9}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.data),
                "bin_dir": str(find_bin_directory()),
                "pgpass": str(self.data.with_suffix(".pgpass")),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "copier"},
                },
                "pg_hba": ["host all,replication all 127.0.0.1/32 trust"],
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {"shared_buffers": "16MB", "unix_socket_directories": str(self.data.parent)},
            },
        }
        self.file.write_text(json.dumps(settings))

    def call(self, path, body=None, method=None):
        return fetch_json(f"http://{self.api}/{path}", body, method=method)

    def wait_for(self, path):
        """Wait until a health check, such as `primary`, succeeds, and return the server's state."""
        return until(
            f"{self.name} is {path}", lambda: self.call(path), TIMEOUT_S, retry_on=OSError, pause_s=0.2
        )

    def patronictl(self, *words):
        command = [installed("patronictl", INSTALL), "-c", self.file, *words]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT_S)

    def sql(self, statement):
        import psycopg

        with psycopg.connect(
            host="127.0.0.1", port=self.port, user="postgres", autocommit=True
        ) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def stop(self):
        """Stop Patroni, which stops PostgreSQL unless it is paused or was killed."""
        self.process.terminate()
        self.process.wait_or_kill(15)
        self.stop_postgresql()

    def stop_postgresql(self):
        pid_file = self.data / "postmaster.pid"
        if pid_file.exists():
            os.kill(int(pid_file.read_text().split()[0]), signal.SIGQUIT)
            until("PostgreSQL stops", lambda: not pid_file.exists())


@contextmanager
def patroni_pair(addresses):
    """Yield the primary and its replica."""
    command = [installed("patroni", INSTALL)]
    pytest.importorskip("psycopg")
    if find_bin_directory() is None:
        pytest.skip("PostgreSQL is not installed; install it with: apt-get install postgresql")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="comity-patroni-")))
        if os.geteuid() == 0:  # PostgreSQL rejects root.
            user = pwd.getpwnam("nobody")
            shutil.chown(directory, user.pw_uid)
            command[:0] = ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups"]
        servers = [Server(name, directory, addresses) for name in ("one", "two")]
        for server, role in zip(servers, ("primary", "replica"), strict=True):
            patroni = running(server.name, [*command, server.file], directory, HOME=str(directory))
            server.process = stack.enter_context(patroni)
            stack.callback(server.stop)
            server.wait_for(role)
        yield servers
