"""The PostgreSQL target: one primary and hot standbys, with streaming replication.

PostgreSQL has no automatic failover. `fail_over` acts as an ideal failover manager, so that anomalies cannot
be blamed on the manager: it kills the primary first, and queries every standby before it promotes one.

The `comity` user needs no password. It owns the database and can monitor the server, but is not a superuser,
because a superuser can run programs. The superuser can connect only through a socket in the cluster's private
directory (see `sql`).
"""

import importlib.util
import os
import pwd
import random
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar

from comity.chaos.cluster import NotConverged
from comity.chaos.faults import Fault, FaultFamilies
from comity.chaos.servers import Servers
from comity.chaos.targets.target import (
    ANSWER_TIMEOUT_S,
    START_TIMEOUT_S,
    Connection,
    Member,
    Target,
    Unusable,
)
from comity.ops.processes import STOP_TIMEOUT_S, ProcessFailed, wait_until

PG_HBA_CONF = "local all,replication postgres trust\nhost all,replication comity samenet trust\n"
CONFIGURATION = {
    "shared_buffers": "16MB",
    "dynamic_shared_memory_type": "mmap",  # A killed server leaves nothing in /dev/shm.
    "wal_keep_size": "256MB",
    "wal_retrieve_retry_interval": "500ms",
}
REPLAY_POSITION_QUERY = """SELECT pg_last_wal_replay_lsn() - '0/0' FROM pg_stat_activity
    WHERE wait_event = 'RecoveryRetrieveRetryInterval' AND NOT EXISTS (SELECT FROM pg_stat_wal_receiver)"""
"""A query for a standby's replay position. It returns no row while WAL is being received or replayed."""
ISOLATION_S = ANSWER_TIMEOUT_S + 0.5
"""How long a primary runs without its cut-off standbys before it is killed: long enough for clients to time
out.
"""


def find_bin_directory() -> Path | None:
    """Return PostgreSQL's bin directory: the one in PATH, or else Debian's newest."""
    if found := shutil.which("initdb"):
        return Path(found).resolve().parent
    folders = [path.parent for path in Path("/usr/lib/postgresql").glob("[0-9]*/bin/initdb")]
    return max(folders, key=lambda folder: float(folder.parent.name), default=None)


def _parent_pid(process: int) -> int | None:
    """Return the parent's process ID, or None if the process has exited."""
    try:
        state, parent = Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()[:2]
    except OSError, ValueError:
        return None
    return None if state == b"Z" else int(parent)


class Postmaster(Member):
    """A PostgreSQL server. Its child processes run in separate POSIX sessions, so each one is signalled
    individually.
    """

    def _signal(self, number: signal.Signals) -> bool:
        """Send a signal to the server and its children. SIGTERM becomes a SIGQUIT to the server alone."""
        if number is signal.SIGTERM:  # SIGTERM would wait for clients to disconnect.
            return super()._signal(signal.SIGQUIT)
        pid = self.pid
        if not super()._signal(signal.SIGSTOP):  # Prevent forks while the children are listed.
            return False
        assert pid is not None
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        children = [
            int(name) for name in os.listdir("/proc") if name.isdigit() and _parent_pid(int(name)) == pid
        ]
        for child in children:
            with suppress(ProcessLookupError):
                os.kill(child, number)
        if number is signal.SIGKILL:  # The server cannot restart while a child holds its shared memory.
            wait_until(lambda: not any(map(_parent_pid, children)), STOP_TIMEOUT_S, f"the end of {self.name}")
        return super()._signal(number)


class PostgreSQL(Target):
    """A local PostgreSQL cluster. `PostgreSQL(3, replication="synchronous")` has two standbys."""

    setting_choices: ClassVar = {
        "replication": ("asynchronous", "synchronous", "remote_apply"),
        "confirm": ("one", "all"),
        "reads": ("primary", "standby"),
        "timeout": ("disconnect", "cancel"),
    }
    member_class = Postmaster
    primary: Member
    _former_primary: Member | None = None
    """The former primary, until it has been rebuilt as a standby."""
    _cut_off_standbys: frozenset[Member] = frozenset()
    """The standbys whose replication is stopped, until they are pointed at a primary again."""

    @classmethod
    def missing_dependency(cls) -> str:
        if find_bin_directory() is None:
            return "PostgreSQL is not installed; on Debian: apt-get install postgresql"
        found = importlib.util.find_spec("psycopg")
        return "" if found else "psycopg is not installed: pip install 'psycopg[binary]'"

    @property
    def url(self) -> str:
        """The connection URL of the primary."""
        return _url(self.primary)

    @property
    def standbys(self) -> list[Member]:
        """All nodes but the primary."""
        return [node for node in self.nodes if node is not self.primary]

    def version(self) -> str:
        return f"PostgreSQL {self._run('postgres', '--version').split()[2]}"

    def start(self) -> None:
        """Initialize the first node as the primary, and clone the others from it."""
        self.primary = self.nodes[0]
        for name in ("replication", "reads"):
            if not self.standbys and self.settings[name] != self.setting_choices[name][0]:
                raise Unusable(f"{name}={self.settings[name]} needs a standby: use at least two nodes")
        configuration = CONFIGURATION | self._replication_settings()
        for folder in (self.directory, *map(_socket_directory, self.nodes)):
            folder.mkdir(exist_ok=True)
            if os.geteuid() == 0:
                shutil.chown(folder, "nobody")
        for node in self.nodes:
            node.command = [
                *self.network.command_prefix(node.number),
                *_command(
                    "postgres",
                    "-D",
                    node.data,
                    "-h",
                    node.host,
                    "-p",
                    node.port,
                    "-k",
                    _socket_directory(node),
                ),
                f"--cluster_name=node{node.number}",
            ]
        data = self.primary.data
        self._run("initdb", "-D", data, "-Upostgres", "-EUTF8", "--no-locale", "--no-sync", "--wal-segsize=1")
        (data / "pg_hba.conf").write_text(PG_HBA_CONF)
        lines = (f"{name} = '{value}'\n" for name, value in configuration.items())
        (data / "postgresql.conf").write_text("".join(lines))
        self.primary.start()
        self.wait_ready(nodes=[self.primary])
        self.sql(
            "CREATE ROLE comity LOGIN CREATEDB REPLICATION IN ROLE pg_monitor;"
            "ALTER DATABASE postgres OWNER TO comity;"
            "CREATE SCHEMA chaos AUTHORIZATION comity CREATE TABLE items (key text PRIMARY KEY, value text)"
        )
        for node in self.standbys:
            self._clone_primary(node)

    def _replication_settings(self) -> dict[str, str]:
        replication = self.settings["replication"]
        if replication == "asynchronous":
            return {}
        confirming = len(self.standbys) if self.settings["confirm"] == "all" else 1
        return {
            "synchronous_standby_names": f"ANY {confirming} (*)",
            "synchronous_commit": "on" if replication == "synchronous" else replication,
        }

    def _clone_primary(self, node: Member) -> None:
        """Clone the primary into a node's empty data directory, and start the node as a standby."""
        self._run("pg_basebackup", "-D", node.data, "-d", self.url, "-R", "--checkpoint=fast", "--no-sync")
        node.start()

    def _run(self, program: str, *arguments: object) -> str:
        try:
            return subprocess.check_output(
                _command(program, *arguments),
                stderr=subprocess.PIPE,
                text=True,
                cwd="/",
                timeout=START_TIMEOUT_S,
            )
        except (OSError, subprocess.SubprocessError) as error:
            raise ProcessFailed(f"{program} failed: {getattr(error, 'stderr', '') or error}") from None

    def sql(self, statement: str, node: Member | None = None) -> list[tuple[Any, ...]]:
        """Run SQL as the superuser (on the primary by default) and return the rows. The commit waits for no
        standby.
        """
        import psycopg

        node = node or self.primary
        try:
            with psycopg.connect(
                "user=postgres dbname=postgres connect_timeout=10 options=--synchronous_commit=local",
                host=str(_socket_directory(node)),
                port=node.port,
                autocommit=True,
            ) as connection:
                cursor = connection.execute(statement)
                return cursor.fetchall() if cursor.description else []
        except psycopg.OperationalError as error:
            raise ProcessFailed(f"{node.name} is unreachable: {error}\n{node.tail()}") from None

    def is_healthy(self, node: Member) -> bool:
        """Return whether the node accepts queries and, if it is a standby, is streaming from the primary."""
        streaming = "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming'"
        try:
            self.sql("SELECT", node)
            return node is self.primary or (f"node{node.number}",) in self.sql(streaming)
        except ProcessFailed:
            return False

    def leader(self) -> Member:
        """Return the primary, even if it is down."""
        return self.primary

    def connect(self, rng: random.Random, reader: bool) -> Connection:
        """Connect to the primary or, for a reader with the setting `reads=standby`, to a random standby."""
        node = rng.choice(self.standbys) if reader and self.settings["reads"] == "standby" else self.primary
        return Client(node, cancels=self.settings["timeout"] == "cancel")

    @classmethod
    def faults(cls) -> FaultFamilies:
        """Return the standard fault families, plus replication and failover faults."""
        return {
            **super().faults(),
            "replication": (
                _replication_fault("cut one standby off", cut=1),
                _replication_fault("cut replication", cut=None),
            ),
            "failover": (
                _replication_fault("fail over", cut=0, deaths=1),
                _replication_fault("fail over with one standby cut off", cut=1, deaths=1),
                _replication_fault("fail over with replication cut", cut=None, deaths=1),
            ),
            "crash-loop": (
                _replication_fault("restart and fail over with replication cut", cut=None, deaths=2),
            ),
        }

    def stop_replication_to(self, standbys: Sequence[Member]) -> None:
        """Stop replication to these standbys, which keep serving reads. This changes a setting, so it needs
        no root.
        """
        self._rebuild_former_primary()
        self._cut_off_standbys |= set(standbys)
        for node in standbys:
            self._set_primary_conninfo(node, "")
        for node in standbys:
            self._wait_for(REPLAY_POSITION_QUERY, node)

    def restart(self) -> None:
        """Kill the primary with SIGKILL, restart it, and wait until it has recovered."""
        self.primary.kill()
        self._wait_for("SELECT 1", self.primary)

    def fail_over(self) -> None:
        """Kill the primary, promote the most up-to-date standby, and point the other standbys at it."""
        self._rebuild_former_primary()
        self.primary.kill()
        self.stop_replication_to(self.standbys)
        best = max(self.standbys, key=lambda node: self._wait_for(REPLAY_POSITION_QUERY, node))
        self.sql("SELECT pg_promote()", best)
        self._former_primary, self.primary = self.primary, best
        self._reconnect_standbys()

    def restore(self) -> None:
        """Undo all faults, and reconnect every standby to the primary."""
        self._reconnect_standbys()
        self._rebuild_former_primary()
        super().restore()

    def _rebuild_former_primary(self) -> None:
        """Rebuild the former primary as a standby of the current one, discarding its unreplicated writes."""
        node, self._former_primary = self._former_primary, None
        if node is None:
            return
        self.network.heal()
        others = [other for other in self.nodes if other is not node]
        for other in others:
            self._wait_for("SELECT 1", other)
        # Let the others catch up first: the clone may be the next primary, and lacks the older WAL.
        self.wait_ready(nodes=others)
        # Keep the directory itself: the server uses it to find its leftover shared memory.
        for path in node.data.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        self._clone_primary(node)

    def _reconnect_standbys(self) -> None:
        nodes, self._cut_off_standbys = self._cut_off_standbys - {self.primary}, frozenset()
        for node in nodes:
            self._set_primary_conninfo(node, self.url)

    def _set_primary_conninfo(self, node: Member, url: str) -> None:
        self._wait_for("SELECT 1", node)
        self.sql(f"ALTER SYSTEM SET primary_conninfo = '{url}'", node)
        self.sql("SELECT pg_reload_conf()", node)

    def _wait_for(self, query: str, node: Member) -> int:
        """Ensure that the node is running, poll the query until it returns a row, and return the first
        column.
        """
        node.resume()
        node.start()
        deadline = time.monotonic() + START_TIMEOUT_S
        while node.running and time.monotonic() < deadline:
            with suppress(ProcessFailed):
                if rows := self.sql(query, node):
                    return int(rows[0][0])
            time.sleep(0.1)
        raise NotConverged(f"{node.name} returned no result for {query}\n{node.tail()}")

    def close(self) -> None:
        """Stop the servers gracefully first, so that they release their shared memory."""
        for node in self.nodes:
            node.retire()
            with suppress(ProcessFailed):
                node.stop()
        super().close()


def _replication_fault(kind: str, cut: int | None, deaths: int = 0) -> Fault:
    """Return a fault that stops replication to `cut` standbys (None: all) and kills the primary `deaths`
    times.

    The last kill is followed by a failover, and earlier ones by a restart.
    """

    def inject(cluster: Servers, rng: random.Random) -> str:
        assert isinstance(cluster, PostgreSQL)
        if not cluster.standbys:
            raise Unusable(
                f"the fault '{kind}' needs a standby: use at least two nodes, or pass --faults kill,pause"
            )
        victims = rng.sample(cluster.standbys, len(cluster.standbys))[:cut]
        cluster.stop_replication_to(victims)
        if not deaths:
            return ", ".join(node.name for node in victims)
        for _ in range(deaths - 1):
            time.sleep(ISOLATION_S)
            cluster.restart()
        time.sleep(ISOLATION_S if victims else 0)
        cluster.fail_over()
        return f"to {cluster.primary.name}"

    return Fault(kind, inject, (1.0, 4.0))


class Client:
    """A psycopg client in autocommit mode that disconnects when a statement times out.

    With `cancels`, it first asks the server to cancel the statement, and treats a success reply that then
    arrives as an acknowledgement.
    """

    def __init__(self, node: Member, cancels: bool) -> None:
        import psycopg

        try:
            self._connection = psycopg.connect(_url(node), autocommit=True, connect_timeout=ANSWER_TIMEOUT_S)
        except psycopg.OperationalError as error:
            raise ConnectionError(str(error)) from None
        self._socket = socket.socket(fileno=os.dup(self._connection.fileno()))
        """A duplicate of the connection's socket, which the timeout thread shuts down."""
        self._cancels = cancels
        self._error = psycopg.OperationalError
        """The exception class that psycopg raises for connection failures."""

    def get(self, key: str) -> str | None:
        return self._execute("SELECT value FROM chaos.items WHERE key = %s", key)

    def set(self, key: str, value: str) -> None:
        upsert = "INSERT INTO chaos.items VALUES (%s, %s) ON CONFLICT (key) DO UPDATE SET value = %s"
        self._execute(upsert, key, value, value)

    def swap(self, key: str, old: str, new: str) -> bool:
        update = "UPDATE chaos.items SET value = %s WHERE key = %s AND value = %s RETURNING key"
        return self._execute(update, new, key, old) is not None

    def close(self) -> None:
        self._connection.close()
        self._socket.close()

    def _execute(self, statement: str, *values: str) -> str | None:
        answered = threading.Event()
        watch = threading.Thread(target=self._enforce_timeout, args=(answered,))
        watch.start()
        try:
            cursor = self._connection.execute(statement, values)
        except self._error as error:
            raise ConnectionError(str(error)) from None
        finally:
            answered.set()
            watch.join()
        row = cursor.fetchone() if cursor.description else None
        return str(row[0]) if row else None

    def _enforce_timeout(self, answered: threading.Event) -> None:
        """Cancel or disconnect if no reply arrives in time. psycopg has no timeout, and a paused server
        enforces none.
        """
        if self._cancels and not answered.wait(ANSWER_TIMEOUT_S):
            with suppress(self._error):
                self._connection.cancel_safe(timeout=ANSWER_TIMEOUT_S)
        if not answered.wait(ANSWER_TIMEOUT_S):
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)


def _socket_directory(node: Member) -> Path:
    """Return the directory of the node's Unix socket. It is outside the data directory, so that the socket's
    lock file is not cloned.
    """
    return node.data.with_suffix(".socket")


def _url(node: Member) -> str:
    return f"postgresql://comity@{node.host}:{node.port}/postgres"


def _command(program: str, *arguments: object) -> list[str]:
    """Return the command line for a PostgreSQL program. Under root, which PostgreSQL rejects, it runs as
    `nobody`.
    """
    command = [f"{find_bin_directory()}/{program}", *map(str, arguments)]
    if os.geteuid() != 0:
        return command
    user = pwd.getpwnam("nobody")
    return ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups", *command]
