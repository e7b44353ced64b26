"""PostgreSQL with streaming replication: one primary, and the other nodes as its hot standbys.

The user `comity` needs no password. It owns the database and may watch the server, but is no superuser,
who could run programs: that one is reached only through a socket in the cluster's private folder (`sql`).
"""

from __future__ import annotations

import importlib.util
import os
import pwd
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar

from comity.console.chaos.processes import STOP_TIMEOUT_S, ProcessFailed, wait_until
from comity.console.chaos.targets.target import START_TIMEOUT_S, Member, Target, Unusable

ACCESS = "local all,replication postgres trust\nhost all,replication comity samenet trust\n"
CONFIGURATION = {
    "shared_buffers": "16MB",
    "dynamic_shared_memory_type": "mmap",  # A killed server leaves nothing in /dev/shm.
    "wal_keep_size": "256MB",
    "wal_retrieve_retry_interval": "500ms",
}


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
    }
    member = Postmaster
    primary: Member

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
        configuration = CONFIGURATION | self._replication()
        if os.geteuid() == 0:
            shutil.chown(self.directory, "nobody")
        for node in self.nodes:
            node.command = [
                *self.network.command_prefix(node.number),
                *_command("postgres", "-D", node.data, "-h", node.host, "-p", node.port, "-k", node.data),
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
            "ALTER DATABASE postgres OWNER TO comity"
        )
        for node in self.standbys:
            self._copy(node)

    def _replication(self) -> dict[str, str]:
        replication = self.settings["replication"]
        if replication == "asynchronous":
            return {}
        if not self.standbys:
            raise Unusable(f"replication={replication} needs a standby: two nodes at least")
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
                host=str(node.data),
                port=node.port,
                autocommit=True,
            ) as connection:
                cursor = connection.execute(statement)
                return cursor.fetchall() if cursor.description else []
        except psycopg.OperationalError as error:
            raise ProcessFailed(f"{node.name} does not answer: {error}\n{node.tail()}") from None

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

    def close(self) -> None:
        """A server that is asked to end gives its shared memory back."""
        for node in self.nodes:
            with suppress(ProcessFailed):
                node.stop()
        super().close()


def _url(node: Member) -> str:
    return f"postgresql://comity@{node.host}:{node.port}/postgres"


def _command(program: str, *arguments: object) -> list[str]:
    """PostgreSQL refuses to run as root, who therefore runs it as `nobody`."""
    command = [f"{programs()}/{program}", *map(str, arguments)]
    if os.geteuid() != 0:
        return command
    user = pwd.getpwnam("nobody")
    return ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups", *command]
