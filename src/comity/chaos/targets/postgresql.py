"""PostgreSQL with streaming replication: one primary, and the other nodes as its hot standbys.

PostgreSQL does not fail over by itself. `fail_over` is the best that a manager can do, so that what is
found is not a manager's fault: it kills the primary first, and hears every standby before it chooses.

The user `comity` needs no password. It owns the database and may watch the server, but is no superuser,
who could run programs: that one is reached only through a socket in the cluster's private folder (`sql`).
"""

from __future__ import annotations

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
from comity.chaos.faults import Families, Fault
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

ACCESS = "local all,replication postgres trust\nhost all,replication comity samenet trust\n"
CONFIGURATION = {
    "shared_buffers": "16MB",
    "dynamic_shared_memory_type": "mmap",  # A killed server leaves nothing in /dev/shm.
    "wal_keep_size": "256MB",
    "wal_retrieve_retry_interval": "500ms",
}
REPLAYED = """SELECT pg_last_wal_replay_lsn() - '0/0' FROM pg_stat_activity
    WHERE wait_event = 'RecoveryRetrieveRetryInterval' AND NOT EXISTS (SELECT FROM pg_stat_wal_receiver)"""
"""How far a standby has come; no row while it receives or replays."""
ALONE_S = ANSWER_TIMEOUT_S + 0.5
"""How long a primary serves without its standbys before it dies: until clients have given up."""


def programs() -> Path | None:
    """The folder of PostgreSQL's programs: the one in PATH, or else the newest of Debian's."""
    if found := shutil.which("initdb"):
        return Path(found).resolve().parent
    folders = [path.parent for path in Path("/usr/lib/postgresql").glob("[0-9]*/bin/initdb")]
    return max(folders, key=lambda folder: float(folder.parent.name), default=None)


def _parent(process: int) -> int | None:
    """The parent of a process; None when the process has ended."""
    try:
        state, parent = Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()[:2]
    except (OSError, ValueError):
        return None
    return None if state == b"Z" else int(parent)


class Postmaster(Member):
    """A server is many processes, each in a session of its own. A fault hits all, as on a machine."""

    def _signal(self, number: signal.Signals) -> bool:
        if number is signal.SIGTERM:  # It would wait for its clients to leave.
            return super()._signal(signal.SIGQUIT)
        pid = self.pid
        if not super()._signal(signal.SIGSTOP):  # No child is born while they are listed.
            return False
        assert pid is not None
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        children = [int(name) for name in os.listdir("/proc") if name.isdigit() and _parent(int(name)) == pid]
        for child in children:
            with suppress(ProcessLookupError):
                os.kill(child, number)
        if number is signal.SIGKILL:  # It does not start again while one of them holds its memory.
            wait_until(lambda: not any(map(_parent, children)), STOP_TIMEOUT_S, f"the end of {self.name}")
        return super()._signal(number)


class PostgreSQL(Target):
    """`PostgreSQL(1)`: one server. `PostgreSQL(3, replication="synchronous")`: with two standbys."""

    choices: ClassVar = {
        "replication": ("asynchronous", "synchronous", "remote_apply"),
        "confirm": ("one", "all"),
        "reads": ("primary", "standby"),
        "timeout": ("disconnect", "cancel"),
    }
    member = Postmaster
    primary: Member
    _deposed: Member | None = None
    """The former primary, until it is a standby."""
    _cut_off: frozenset[Member] = frozenset()

    @classmethod
    def missing(cls) -> str:
        """The servers are set up through the driver, so that is needed too."""
        if programs() is None:
            return "PostgreSQL is not installed; on Debian: apt-get install postgresql"
        found = importlib.util.find_spec("psycopg")
        return "" if found else "psycopg is not installed: pip install 'psycopg[binary]'"

    @property
    def url(self) -> str:
        """Names the primary."""
        return _url(self.primary)

    @property
    def standbys(self) -> list[Member]:
        """All nodes but the primary."""
        return [node for node in self.nodes if node is not self.primary]

    def version(self) -> str:
        """What the program says."""
        return f"PostgreSQL {self._run('postgres', '--version').split()[2]}"

    def start(self) -> None:
        """The first node is the primary, and the others begin as copies of it."""
        self.primary = self.nodes[0]
        for name in ("replication", "reads"):
            if not self.standbys and self.settings[name] != self.choices[name][0]:
                raise Unusable(f"{name}={self.settings[name]} needs a standby: use at least two nodes")
        configuration = CONFIGURATION | self._replication()
        for folder in (self.directory, *map(_socket, self.nodes)):
            folder.mkdir(exist_ok=True)
            if os.geteuid() == 0:
                shutil.chown(folder, "nobody")
        for node in self.nodes:
            node.command = [
                *self.network.command_prefix(node.number),
                *_command("postgres", "-D", node.data, "-h", node.host, "-p", node.port, "-k", _socket(node)),
                f"--cluster_name=node{node.number}",
            ]
        data = self.primary.data
        self._run("initdb", "-D", data, "-Upostgres", "-EUTF8", "--no-locale", "--no-sync", "--wal-segsize=1")
        (data / "pg_hba.conf").write_text(ACCESS)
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
            self._copy(node)

    def _replication(self) -> dict[str, str]:
        replication = self.settings["replication"]
        if replication == "asynchronous":
            return {}
        confirming = len(self.standbys) if self.settings["confirm"] == "all" else 1
        return {
            "synchronous_standby_names": f"ANY {confirming} (*)",
            "synchronous_commit": "on" if replication == "synchronous" else replication,
        }

    def _copy(self, node: Member) -> None:
        """Start a node whose folder is empty as a standby."""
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
        """Run it as the superuser, at the primary by default; its rows. It waits for no standby."""
        import psycopg

        node = node or self.primary
        try:
            with psycopg.connect(
                "user=postgres dbname=postgres connect_timeout=10 options=--synchronous_commit=local",
                host=str(_socket(node)),
                port=node.port,
                autocommit=True,
            ) as connection:
                cursor = connection.execute(statement)
                return cursor.fetchall() if cursor.description else []
        except psycopg.OperationalError as error:
            raise ProcessFailed(f"{node.name} is unreachable: {error}\n{node.tail()}") from None

    def serves(self, node: Member) -> bool:
        """Whether it answers and, if it is a standby, has caught up with the primary."""
        streaming = "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming'"
        try:
            self.sql("SELECT", node)
            return node is self.primary or (f"node{node.number}",) in self.sql(streaming)
        except ProcessFailed:
            return False

    def leader(self) -> Member:
        """The primary, whether it runs or not."""
        return self.primary

    def connect(self, draw: random.Random, reader: bool) -> Connection:
        """Clients know which node is the primary."""
        node = draw.choice(self.standbys) if reader and self.settings["reads"] == "standby" else self.primary
        return Client(node, cancels=self.settings["timeout"] == "cancel")

    @classmethod
    def faults(cls) -> Families:
        """Beside the usual ones, those of replication."""
        return {
            **super().faults(),
            "replication": (_fault("cut one standby off", cut=1), _fault("cut replication", cut=None)),
            "failover": (
                _fault("fail over", cut=0, deaths=1),
                _fault("fail over with one standby cut off", cut=1, deaths=1),
                _fault("fail over with replication cut", cut=None, deaths=1),
            ),
            "crash-loop": (_fault("restart and fail over with replication cut", cut=None, deaths=2),),
        }

    def cut_off(self, standbys: Sequence[Member]) -> None:
        """They receive nothing more, and go on answering reads. It needs no root: they are told to."""
        self._replace_deposed()
        self._cut_off |= set(standbys)
        for node in standbys:
            self._follow(node, "")
        for node in standbys:
            self._wait_for(REPLAYED, node)

    def restart(self) -> None:
        """Kill the primary with -9, and wait until it has recovered."""
        self.primary.kill()
        self._wait_for("SELECT 1", self.primary)

    def fail_over(self) -> None:
        """Kill the primary with -9, promote the standby that has most, and have the others follow it."""
        self._replace_deposed()
        self.primary.kill()
        self.cut_off(self.standbys)
        best = max(self.standbys, key=lambda node: self._wait_for(REPLAYED, node))
        self.sql("SELECT pg_promote()", best)
        self._deposed, self.primary = self.primary, best
        self._reconnect()

    def restore(self) -> None:
        """Also let every standby follow the primary again."""
        self._reconnect()
        self._replace_deposed()
        super().restore()

    def _replace_deposed(self) -> None:
        """Make the former primary a copy of the present one. What it alone had is gone then."""
        node, self._deposed = self._deposed, None
        if node is None:
            return
        self.network.heal()
        others = [other for other in self.nodes if other is not node]
        for other in others:
            self._wait_for("SELECT 1", other)
        self.wait_ready(nodes=others)  # The copy may be the next primary, and has no earlier log for them.
        for path in node.data.iterdir():  # By the folder, a server finds the shared memory that it left.
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        self._copy(node)

    def _reconnect(self) -> None:
        nodes, self._cut_off = self._cut_off - {self.primary}, frozenset()
        for node in nodes:
            self._follow(node, self.url)

    def _follow(self, node: Member, url: str) -> None:
        self._wait_for("SELECT 1", node)
        self.sql(f"ALTER SYSTEM SET primary_conninfo = '{url}'", node)
        self.sql("SELECT pg_reload_conf()", node)

    def _wait_for(self, query: str, node: Member) -> int:
        """Have the node run, and ask it until there is a row; the number in that."""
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
        """A server that is asked to end gives its shared memory back."""
        for node in self.nodes:
            node.retire()
            with suppress(ProcessFailed):
                node.stop()
        super().close()


def _fault(kind: str, cut: int | None, deaths: int = 0) -> Fault:
    """So many standbys are cut off (None: all); then the primary dies so often, the last time for good."""

    def inject(cluster: Servers, draw: random.Random) -> str:
        assert isinstance(cluster, PostgreSQL)
        if not cluster.standbys:
            raise Unusable(
                f"the fault '{kind}' needs a standby: use at least two nodes, or pass --faults kill,pause"
            )
        victims = draw.sample(cluster.standbys, len(cluster.standbys))[:cut]
        cluster.cut_off(victims)
        if not deaths:
            return ", ".join(node.name for node in victims)
        for _ in range(deaths - 1):
            time.sleep(ALONE_S)
            cluster.restart()
        time.sleep(ALONE_S if victims else 0)
        cluster.fail_over()
        return f"to {cluster.primary.name}"

    return Fault(kind, inject, (1.0, 4.0))


class Client:
    """psycopg, each statement a transaction. When an answer is late it hangs up; one that `cancels` first
    asks the server to cancel the statement, and believes what the server then says."""

    def __init__(self, node: Member, cancels: bool) -> None:
        import psycopg

        try:
            self._connection = psycopg.connect(_url(node), autocommit=True, connect_timeout=ANSWER_TIMEOUT_S)
        except psycopg.OperationalError as error:
            raise ConnectionError(str(error)) from None
        self._socket = socket.socket(fileno=os.dup(self._connection.fileno()))
        self._cancels = cancels
        self._error = psycopg.OperationalError

    def get(self, key: str) -> str | None:
        """A SELECT."""
        return self._ask("SELECT value FROM chaos.items WHERE key = %s", key)

    def set(self, key: str, value: str) -> None:
        """An INSERT, or an UPDATE where the row exists."""
        upsert = "INSERT INTO chaos.items VALUES (%s, %s) ON CONFLICT (key) DO UPDATE SET value = %s"
        self._ask(upsert, key, value, value)

    def swap(self, key: str, old: str, new: str) -> bool:
        """An UPDATE that names the old value."""
        update = "UPDATE chaos.items SET value = %s WHERE key = %s AND value = %s RETURNING key"
        return self._ask(update, new, key, old) is not None

    def close(self) -> None:
        """Hang up."""
        self._connection.close()
        self._socket.close()

    def _ask(self, statement: str, *values: str) -> str | None:
        answered = threading.Event()
        watch = threading.Thread(target=self._give_up, args=(answered,))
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

    def _give_up(self, answered: threading.Event) -> None:
        """The driver has no timeout, and a paused server keeps none."""
        if self._cancels and not answered.wait(ANSWER_TIMEOUT_S):
            with suppress(self._error):
                self._connection.cancel_safe(timeout=ANSWER_TIMEOUT_S)
        if not answered.wait(ANSWER_TIMEOUT_S):
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)


def _socket(node: Member) -> Path:
    """The folder of its socket. Among its data, the socket's lock would be copied to standbys."""
    return node.data.with_suffix(".socket")


def _url(node: Member) -> str:
    return f"postgresql://comity@{node.host}:{node.port}/postgres"


def _command(program: str, *arguments: object) -> list[str]:
    """PostgreSQL refuses to run as root, who therefore runs it as `nobody`."""
    command = [f"{programs()}/{program}", *map(str, arguments)]
    if os.geteuid() != 0:
        return command
    user = pwd.getpwnam("nobody")
    return ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups", *command]
