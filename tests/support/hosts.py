"""Hosts with real systemd, sshd and accounts, and an administration machine whose shell reaches them.

    with Hosts(directory) as hosts:               # 10.0.0.1 to 10.0.0.4; comity is not installed
        wheel = hosts.wheel()                     # of this checkout; hosts.wheel(LAST) is that of a release
        hosts.install(1, wheel)                   # python3.14 -m venv /opt/comity, and pip install
        hosts.run("comity init --at 1=10.0.0.1")  # on the administration machine, in hosts.directory
        hosts.run("comity-ede0750d --version")    # exists after hosts.wheel("ede0750d")
        hosts.on(1, "systemctl stop comity")      # as root over SSH
        hosts.root(1) / "etc/comity.toml"         # a host's disk
        hosts.interrupt("comity ...", lambda output: "node 2" in output)
        hosts.power_off(3)
        with hosts.cut_off(2): ...                # its services keep running

`root` and `operator`, who has passwordless sudo, can log in to every host. `write_load.py` has a load, and
`thin_wheels.py` explains the wheels. For trials by hand, this keeps hosts alive until it is stopped:

    python -m tests.support.hosts DIRECTORY [RELEASE ...] &    # prints the wheels' paths, and then "ready"
    DIRECTORY/shell 'ssh root@10.0.0.1 journalctl -u comity'

Everything runs in private network, mount and PID namespaces, which end when their owner does, even after
SIGKILL. No mount is visible outside them, so it is safe to delete the directory at any time.
"""

import ctypes
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.process_logs import EXPORTERS
from tests.releases.old_sources import ROOT
from tests.support import host_image
from tests.support.host_image import write
from tests.support.runbooks import placeholders_in
from tests.support.thin_wheels import Wheels
from tests.support.waiting import until

PROGRAMS = ("ip", "nsenter", "unshare", "findmnt", "systemd-nspawn", "ssh", "sshd", "sudo", "openssl")
COMMAND_TIMEOUT_S = 300
CLONE_NEWNET = 0x40000000

# When a line or the end of its input arrives, the first process of the PID namespace exits, and the kernel
# kills all others. Only the control groups need to be removed.
KEEPER = """
mkdir "$1" || exit
unshare --net --mount --pid --fork --kill-child --mount-proc sh -ec '
    mount --bind "$1" /sys/fs/cgroup
    mount -t tmpfs -o mode=755 run /run
    ip link set lo up
    ip link add bridge up type bridge
    ip address add 10.0.0.100/24 dev bridge
    echo ready
    head -n 1 >/dev/null
    exit' sh "$2"
find "$1" -depth -type d -delete
"""

# The system's ssh, which logs its arguments, and waits after each call while `interrupt` decides.
SSH = """#!/bin/sh
printf '%s\\n' "$*" >>{directory}/ssh.log
{ssh} -F {directory}/ssh/config "$@"
status=$?
if [ -n "$PAUSES" ]; then
    : >"$PAUSES/$$"
    while [ -e "$PAUSES/$$" ]; do sleep 0.02; done
fi
exit $status
"""


def can_run() -> bool:
    return os.geteuid() == 0 and all(map(shutil.which, PROGRAMS))


class Hosts:
    """The hosts from 10.0.0.1 on, and the administration machine 10.0.0.100."""

    def __init__(self, directory: Path, count: int = 4) -> None:
        self.directory, self.numbers = directory, range(1, count + 1)
        self.placeholders: dict[str, str] = {}
        """Words that `run` replaces, such as ADMIN_PASSWORD once a command has printed it."""
        self._exports = ""
        self._booted: dict[int, subprocess.Popen[bytes]] = {}
        self._wheels = Wheels(directory)

    def __enter__(self) -> Hosts:
        mounts = subprocess.check_output(["findmnt", "-nt", "cgroup2", "-o", "TARGET"], text=True).split()
        own = Path("/proc/self/cgroup").read_text().partition("0::/")[2].strip()
        self._group = Path(own, f"comity-hosts-{os.urandom(4).hex()}")
        self._groups = Path(mounts[0])
        self._keeper = subprocess.Popen(
            ["sh", "-c", KEEPER, "sh", self._groups / self._group, self._groups],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        try:
            assert self._keeper.stdout.readline() == b"ready\n", "cannot create the namespaces"
            self._first = child_of(child_of(self._keeper.pid))
            self._prepare_administration()
            for host in self.numbers:
                self._connect(host)
                host_image.create(self.root(host), self.directory / "ssh")
            self.boot(*self.numbers)
        except BaseException:
            self._end()
            raise
        EXPORTERS.append(self.export_journals)
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        EXPORTERS.remove(self.export_journals)
        if failure:
            self.export_journals()
        self._end()

    def _end(self) -> None:
        self._keeper.communicate(b"\n")
        for process in self._booted.values():
            process.wait()

    # -- the administration machine

    def _prepare_administration(self) -> None:
        host_image.create_keys(self.directory / "ssh")
        here = shlex.quote(str(self.directory))
        python = shlex.join(["env", f"PYTHONPATH={ROOT}/src", sys.executable])
        write(self.directory / "bin/ssh", SSH.format(directory=here, ssh=shutil.which("ssh")), 0o755)
        write(self.directory / "bin/comity", f'#!/bin/sh\nexec {python} -m comity "$@"\n', 0o755)
        (self.directory / "home").mkdir()
        enter = ["nsenter", "--target", str(self._first), "--net", "--mount", "--pid", "env", "-i"]
        enter += [f"--chdir={self.directory}", f"HOME={self.directory}/home", "LANG=C.UTF-8"]
        enter += ["SSL_CERT_FILE=/dev/null"]  # redis-py would parse all public CAs for each connection.
        enter += [f"PATH={self.directory}/bin:{os.environ['PATH']}", "PYTHONUNBUFFERED=1", "sh", "-ec"]
        write(self.directory / "shell", f'#!/bin/sh\numask 022\nexec {shlex.join(enter)} "$*"\n', 0o755)

    def _start(self, line: str, log: Path, stdin: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
        with log.open("wb") as output:
            command = [self.directory / "shell", line]
            return subprocess.Popen(
                command, stdin=stdin, stdout=output, stderr=output, start_new_session=True
            )

    def _run(
        self, line: str, wait: Callable[[subprocess.Popen[bytes], Path], object], typed: str, terminal: bool
    ) -> tuple[int, str]:
        for name, value in self.placeholders.items():
            line = line.replace(name, value)
        with tempfile.NamedTemporaryFile() as file, keyboard(typed, terminal) as stdin:
            log = Path(file.name)
            process = self._start(self._exports + line, log, stdin)
            try:
                wait(process, log)
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
                output = log.read_text(errors="replace")
                print(f"$ {line}\n{output}")
        if line.startswith("export "):
            self._exports += f"{line}\n"
        self.placeholders |= placeholders_in(output)
        assert "Traceback" not in output, output
        return process.returncode, output

    def run(self, line: str, *, fails: bool = False, typed: str = "", terminal: bool = False) -> str:
        """Run a command on the administration machine, and return its output. An `export` line persists.

        The command reads `typed` from a pipe, or from a `terminal`.
        """
        status, output = self._run(line, lambda process, _: process.wait(COMMAND_TIMEOUT_S), typed, terminal)
        assert bool(status) == fails, output
        return output

    def interrupt(self, line: str, when: Callable[[str], object], *, typed: str = "") -> str:
        """Run a command, and kill it with its children as soon as `when(output so far)` holds.

        The command stands still after each call of ssh until `when` has been asked, so it cannot run past a
        state that such a call leaves. Fails if the command ends first.
        """

        def watch(process: subprocess.Popen[bytes], log: Path) -> None:
            def reached() -> bool:
                assert process.poll() is None, "the command ended before the interruption"
                paused = list(Path(pauses).iterdir())
                if when(log.read_text(errors="replace")):
                    return True
                for each in paused:
                    each.unlink()
                return False

            until("the point of the interruption", reached, COMMAND_TIMEOUT_S)

        with tempfile.TemporaryDirectory() as pauses:
            return self._run(f"PAUSES={pauses}; export PAUSES; {line}", watch, typed, False)[1]

    def enter_network(self) -> None:
        """Move the calling thread, which must not be the main one, to the administration machine."""
        with open(f"/proc/{self._first}/ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0

    def wheel(self, release: str | None = None) -> Path:
        """Return a wheel of a release, or of this checkout."""
        return self._wheels.build(release)

    # -- the hosts

    def root(self, host: int) -> Path:
        """Return a host's disk. It lacks /run and /tmp, which are in memory."""
        return self.directory / f"host-{host}"

    def on(self, host: int, line: str, *, fails: bool = False) -> str:
        """Run a command as root on a host."""
        return self.run(f"ssh root@10.0.0.{host} {shlex.quote(line)}", fails=fails)

    def install(self, host: int, wheel: Path) -> None:
        """Install a wheel in /opt/comity."""
        shutil.copy(wheel, self.root(host) / "root")
        self.on(host, f"python3.14 -m venv /opt/comity && /opt/comity/bin/pip install -q ./{wheel.name}")

    def files(self, host: int) -> dict[Path, bytes]:
        """Return the first MiB of each file in a host's /etc, /opt and /var."""
        found = {}
        for top in ("etc", "opt", "var"):
            for folder, _, names in os.walk(self.root(host) / top):
                for path in (Path(folder, name) for name in names):
                    if not path.is_symlink():
                        with suppress(FileNotFoundError), path.open("rb") as file:
                            found[path] = file.read(1 << 20)
        return found

    def process(self, host: int, service: str = "comity") -> int | None:
        """Return the ID on this machine of a service's first process, if it runs."""
        group = self._groups / self._group / f"host-{host}/payload/system.slice/{service}.service"
        with suppress(OSError):
            return min(map(int, (group / "cgroup.procs").read_text().split()), default=None)
        return None

    def _connect(self, host: int) -> None:
        steps = f"""ip netns add host-{host}
            ip link add port{host} up master bridge type veth peer eth0 netns host-{host}
            ip -n host-{host} address add 10.0.0.{host}/24 dev eth0
            ip -n host-{host} link set lo up
            ip -n host-{host} link set eth0 up"""
        subprocess.run([self.directory / "shell", steps], check=True)

    def boot(self, *hosts: int) -> None:
        """Start hosts that are off, and wait until they accept logins."""
        for host in hosts:
            group = f"/sys/fs/cgroup/{self._group}/host-{host}"
            # nspawn sees no systemd in the empty /usr, and would fall back to version 1 of control groups.
            nspawn = ["env", "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1", "systemd-nspawn", "--boot"]
            nspawn += ["--register=no", "--keep-unit", "--console=read-only"]
            nspawn += ["--link-journal=no", "--resolv-conf=off", "--timezone=off", "--settings=no"]
            nspawn += [f"--directory={self.root(host)}", f"--network-namespace-path=/run/netns/host-{host}"]
            nspawn += [f"--bind-ro={each}" for each in ("/usr", *self._wheels.mounts)]
            if Path("/usr/local") != host_image.PYTHON_PREFIX:
                nspawn.append(f"--bind={self.root(host)}/opt/local-bin:/usr/local/bin")
            line = f"mkdir -p {group}; echo $$ >{group}/cgroup.procs; ip link set port{host} up"
            log = self.directory / f"console-{host}.log"
            self._booted[host] = self._start(f"{line}; exec {shlex.join(nspawn)}", log)
        for host in hosts:
            until(f"host {host} has booted", lambda host=host: self._accepts_logins(host), COMMAND_TIMEOUT_S)

    def _accepts_logins(self, host: int) -> bool:
        assert self._booted[host].poll() is None, (self.directory / f"console-{host}.log").read_text()
        sshd = self.process(host, "ssh")
        return bool(sshd) and Path(f"/proc/{sshd}/root/run/sshd.pid").exists()

    def power_off(self, host: int) -> None:
        """Stop a host at once. Packets to it get no answer until `boot`."""
        self.run(f"ip link set port{host} down")
        nspawn = self._booted.pop(host)
        os.kill(child_of(child_of(nspawn.pid)), signal.SIGKILL)
        nspawn.wait()

    @contextmanager
    def cut_off(self, host: int) -> Iterator[None]:
        """Drop all packets from and to a host, which keeps running."""
        self.run(f"ip link set port{host} nomaster")
        try:
            yield
        finally:
            self.run(f"ip link set port{host} master bridge")

    def export_journals(self) -> None:
        """Write what comity's services have logged on each running host to journal-N.log, also if it is cut
        off. A failed test shows these files.
        """
        for host, nspawn in self._booted.items():
            with suppress(AssertionError), (self.directory / f"journal-{host}.log").open("wb") as log:
                enter = ["nsenter", "--target", str(child_of(child_of(nspawn.pid))), "--mount", "--pid"]
                subprocess.run(
                    [*enter, "journalctl", "-q", "-u", "comity*"], stdout=log, stderr=log, check=False
                )


def wait_for_the_backup(hosts: Hosts) -> float:
    """Return the Unix time of a recovery point that has all writes so far."""

    def newest_s() -> float:
        output = hosts.run("comity backup status --json")  # A note about the profile may come first.
        return json.loads(output[output.index("{") :])["newest_ms"] / 1000

    written_s = time.time() + 1.5
    until("the backup has the writes", lambda: newest_s() > written_s, pause_s=1)
    return newest_s()


@contextmanager
def keyboard(typed: str, terminal: bool) -> Iterator[int]:
    """Yield the descriptor of a pipe or a terminal from which a command can read `typed`."""
    with ExitStack() as stack:
        reading, writing = reversed(os.openpty()) if terminal else os.pipe()
        stack.callback(os.close, reading)
        keys = stack.enter_context(open(writing, "wb", buffering=0))
        keys.write(typed.encode())
        if not terminal:
            keys.close()
        yield reading


def child_of(process: int) -> int:
    """Return the only child of a process."""
    for status in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            if f"\nPPid:\t{process}\n" in status.read_text():
                return int(status.parent.name)
    raise AssertionError(f"process {process} has no child")


if __name__ == "__main__":
    Path(sys.argv[1]).mkdir(parents=True)
    with Hosts(Path(sys.argv[1]).resolve()) as kept:
        print(*map(kept.wheel, [None, *sys.argv[2:]]), "ready", sep="\n", flush=True)
        signal.pause()
