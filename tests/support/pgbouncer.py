"""PgBouncer in front of a PostgreSQL test server."""

import os
import shutil
import socket
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.support.waiting import until

from comity.chaos.ports import free_ports
from comity.ops.processes import ServerProcess

CONFIGURATION = """[databases]
postgres = host={host} port={server_port}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = trust
auth_file = {folder}/users
pool_mode = {mode}
default_pool_size = {pool_size}
server_round_robin = 1
server_login_retry = 1
query_wait_timeout = {wait_s}
"""


@contextmanager
def pgbouncer(postgresql, pool_size=4, mode="transaction", wait_s=120):
    """Start a pooler for the primary of a `chaos.targets.postgresql.PostgreSQL`, and yield its URL.

    By default, transactions take turns among the server's sessions, so a client that depends on one fails.
    """
    program = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    if program is None:
        pytest.skip("PgBouncer is not installed; on Debian: apt-get install pgbouncer")
    (port,), primary = free_ports(1), postgresql.primary
    with tempfile.TemporaryDirectory(prefix="comity-pgbouncer-") as name:
        folder = Path(name)
        (folder / "users").write_text('"comity" ""\n')
        (folder / "pool.ini").write_text(
            CONFIGURATION.format(
                host=primary.host,
                server_port=primary.port,
                port=port,
                folder=folder,
                pool_size=pool_size,
                mode=mode,
                wait_s=wait_s,
            )
        )
        command = [program, str(folder / "pool.ini")]
        if os.geteuid() == 0:  # PgBouncer refuses to run as root.
            command += ["--user", "nobody"]
            for path in (folder, *folder.iterdir()):
                shutil.chown(path, "nobody")
        process = ServerProcess("pgbouncer", command, folder / "log")

        def listens():
            assert process.running, process.tail()
            socket.create_connection(("127.0.0.1", port)).close()
            return True

        process.start()
        try:
            until("PgBouncer listens", listens, retry_on=OSError)
            yield f"postgresql://comity@127.0.0.1:{port}/postgres"
        finally:
            process.kill()
