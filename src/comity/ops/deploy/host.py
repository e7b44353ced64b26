"""Runs scripts on a host as root, over the system's `ssh`."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from importlib.resources import files
from pathlib import Path
from typing import IO

import msgspec

from comity.ops.errors import CommandError
from comity.ops.hosts.layout import BACKUP_SERVICE, NODE_SERVICE, PORTS, PROGRAM_DIRECTORY, Service
from comity.ops.hosts.rendering import INSTALLER

SSH_OPTIONS = ("-T", "-oConnectTimeout=10", "-oServerAliveInterval=5", "-oServerAliveCountMax=6")
SSH_FAILED = 255
SHOWN_LINES = 8
"""How many lines of a failed script's output or of a service's log an error quotes."""

_AS_ROOT = '[ "$(id -u)" = 0 ] || set -- sudo -n "$@"; exec "$@"'
# A script outlives a dropped connection, so that of a repeated task waits for it.
_IN_TURN = ("flock", "-o", "/run/comity-deploy.lock")
_PREAMBLE = f"umask 022; cd /; export PATH={PROGRAM_DIRECTORY}:$PATH:/usr/sbin:/sbin"
_PYTHON = (
    "command -v python3 >/dev/null || { echo 'python3 is not installed' >&2; exit 1; }; "
    "exec python3 -I -S -c 'import json, sys; exec(json.loads(sys.stdin.readline()))'"
)
# A dropped connection looks like the end of the input, hence the size.
_WRITE = """umask 077; path=$1; [ "$3" != root ] || path=$(readlink -f "$1")
rm -f "$path.new"; set -C; cat >"$path.new"
[ "$(stat -c %s "$path.new")" = "$2" ]
if [ -e "$path" ] && [ "$3" = root ]; then
    chown --reference="$path" "$path.new"
    chmod --reference="$path" "$path.new"
else
    chown -h "$3" "$path.new"
fi
sync "$path.new"; mv -fT "$path.new" "$path"; sync "${path%/*}/\""""


class HostError(CommandError):
    """A script failed on a host."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 1)


class HostUnreachableError(HostError):
    """SSH could not log in, or lost its connection."""


class ServiceFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a host has of one `Service`. A missing file gives "" or 0."""

    installed_id: str = ""
    """The node ID that an installer has set up, or "backup"."""
    authority: str = ""
    """The text of ca.crt. The next three fields have that of node.crt, revoked.crl and the settings."""
    certificate: str = ""
    revocations: str = ""
    settings: str = ""
    has_files: bool = False
    """Whether there are secrets, settings or a unit."""
    has_unit: bool = False
    is_active: bool = False
    data_entries: tuple[str, ...] = ()
    """The names in the data directory, without lost+found and unfinished files."""
    data_id: int = 0
    """The node ID that the data belongs to."""
    successor_id: int = 0
    """The node ID that a rebuild has assigned."""
    data_bytes: int = 0
    """The size of a node's log and storage engine."""
    free_bytes: int = 0


class HostFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a host."""

    missing: tuple[str, ...] = ()
    """The programs that the installers need and the host lacks."""
    address_error: str = ""
    """Why a node cannot listen on its address, such as "does not have the address 10.0.0.1"."""
    busy_ports: tuple[int, ...] = ()
    memory_bytes: int = 0
    cpus: int = 0
    program: str = ""
    """The path of `comity`."""
    version: str = ""
    """The version of `program`, or "" if it does not run."""
    node: ServiceFacts = msgspec.field(default_factory=ServiceFacts)
    backup: ServiceFacts = msgspec.field(default_factory=ServiceFacts)


@dataclass(frozen=True)
class Host:
    """A machine that admits an SSH login as root, or one with passwordless `sudo`."""

    destination: str
    """[USER@]HOST."""

    def __post_init__(self) -> None:
        if not re.fullmatch(r"([^\s@-][^\s]*@)?[^\s@-][^\s@]*", self.destination):
            raise CommandError(f"{self.destination!r} must be [USER@]HOST, such as root@10.0.0.1", 2)

    def __str__(self) -> str:
        return self.destination.rpartition("@")[2]

    def run(
        self, script: str, *arguments: str, stdin: bytes = b"", secrets: Mapping[str, str] | None = None
    ) -> str:
        """Run a script with `sh -e` as root, and return its standard output. Raises `HostError`.

        Pass users' text in `arguments`, which the script sees as "$1" and so on. `secrets` are environment
        variables of one line each, which stay out of the arguments that `ps` shows and `sudo` logs. The
        host's `comity` is on the PATH. Scripts run one at a time on a host.
        """
        reads, values = _handover(secrets or {})
        return self._execute(self._command(reads + script, arguments, _IN_TURN), values + stdin)

    @contextmanager
    def session(
        self, script: str, *arguments: str, secrets: Mapping[str, str] | None = None
    ) -> Iterator[tuple[IO[bytes], IO[bytes]]]:
        """Like `run`, but yield the script's standard input and output, and do not wait for other scripts.
        The end of the block closes both, and raises `HostError` if the script has failed.
        """
        (reads, values), pipe = _handover(secrets or {}), subprocess.PIPE
        command = self._command(reads + script, arguments)
        with subprocess.Popen(command, bufsize=0, stdin=pipe, stdout=pipe, stderr=pipe) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            with suppress(BrokenPipeError):
                process.stdin.write(values)
            with suppress(BrokenPipeError):
                yield process.stdin, process.stdout
            errors = process.communicate()[1]
        if process.returncode:
            raise self._error(process.returncode, errors)

    def read(self, path: str) -> str:
        """Return the text of a file, or "" if it is missing."""
        output = self.run('printf "\\0"; [ ! -e "$1" ] || cat "$1"', path)
        return output.partition("\0")[2]  # A login script may print something first.

    def write(self, path: str, data: bytes, owner: str = "root") -> None:
        """Replace a file atomically and durably, for only `owner` to read. For "root", a file that exists
        keeps its owner and its mode.
        """
        self.run(_WRITE, path, str(len(data)), owner, stdin=data)

    def facts(
        self, address: str = "", service: Service = NODE_SERVICE, ports: Sequence[int] = PORTS
    ) -> HostFacts:
        """Read the host's state in one round trip. `address` is the one that its node listens on."""
        services = {
            role: asdict(each) | {"unit": each.unit, "data": each.data}
            for role, each in (("node", service), ("backup", BACKUP_SERVICE))
        }
        return msgspec.json.decode(
            self._probe("facts", address, list(ports) if address else [], services), type=HostFacts
        )

    def connect_errors(self, targets: Sequence[tuple[str, int]]) -> list[str]:
        """Return why the host cannot reach each (address, port), or "" for one that it can."""
        return msgspec.json.decode(self._probe("connect", targets), type=list[str])

    @contextmanager
    def listening(self, address: str, ports: Sequence[int]) -> Iterator[None]:
        """Accept connections on free ports, in place of a node that does not run yet."""
        pipe = subprocess.PIPE
        with subprocess.Popen(self._command(_PYTHON), stdin=pipe, stdout=pipe, stderr=pipe) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            with suppress(BrokenPipeError):
                process.stdin.write(_probe_call("listen", address, list(ports)))
                process.stdin.flush()
            if b"listening\n" not in process.stdout:
                errors = process.communicate()[1]
                raise self._error(process.returncode, errors)
            yield

    def install(self, folder: Path, *, start: bool = True, join_token: str = "") -> str:
        """Run a folder's installer, and return its output."""
        options = [] if start else ["--no-start"]
        if join_token:
            options += ["--join-token", "-"]
        return self._execute(
            ["sh", str(folder.absolute() / INSTALLER), *options, self.destination],
            f"{join_token}\n".encode(),
            {"COMITY_SSH_OPTIONS": " ".join(_ssh_options())},
        )

    def systemctl(self, action: str, service: Service) -> None:
        """Start, stop or restart a service."""
        self.run('systemctl "$1" "$2"', action, service.name)

    def failure_of(self, service: Service) -> str:
        """Return a message with the end of the service's log if it is not running, and otherwise ""."""
        script = 'systemctl is-active --quiet "$1" || { echo .; journalctl -qu "$1" -n "$2" -o cat || :; }'
        found = self.run(script, service.name, str(SHOWN_LINES)).splitlines()
        if "." not in found:
            return ""
        lines = found[found.index(".") + 1 :]
        return "\n  ".join(
            [f"{service.name} is not running on {self}; see journalctl -u {service.name}", *lines]
        )

    def _probe(self, function: str, *arguments: object) -> str:
        output = self._execute(self._command(_PYTHON), _probe_call(function, *arguments))
        return output.rstrip().rpartition("\n")[2]  # A login script may print something first.

    def _command(self, script: str, arguments: Sequence[str] = (), wrapper: Sequence[str] = ()) -> list[str]:
        words = [
            "sh",
            "-c",
            _AS_ROOT,
            "sh",
            *wrapper,
            "sh",
            "-ec",
            f"{_PREAMBLE}; {script}",
            "sh",
            *arguments,
        ]
        return ["ssh", *_ssh_options(), self.destination, shlex.join(words)]

    def _execute(self, command: list[str], stdin: bytes, variables: Mapping[str, str] | None = None) -> str:
        environment = {**os.environ, **(variables or {})}
        try:
            done = subprocess.run(command, input=stdin, capture_output=True, env=environment, check=False)
        except OSError as error:
            raise CommandError(f"cannot run {command[0]}: {error.strerror}", 1) from None
        if done.returncode:
            raise self._error(done.returncode, done.stderr or done.stdout)
        return done.stdout.decode(errors="replace")

    def _error(self, code: int, output: bytes) -> HostError:
        lines = output.decode(errors="replace").strip().splitlines()[-SHOWN_LINES:]
        text = "\n  ".join(lines) or f"exit code {code}"
        if code == SSH_FAILED:
            return HostUnreachableError(f"ssh {self.destination} failed: {text}")
        if text.startswith("sudo:"):
            text += "; log in as root, or as a user with passwordless sudo"
        return HostError(f"on {self}: {text}")


def _handover(secrets: Mapping[str, str]) -> tuple[str, bytes]:
    """Return the start of a script that reads these variables, and its input."""
    assert not any("\n" in value for value in secrets.values())
    reads = "".join(f"IFS= read -r {name}; export {name}; " for name in secrets)
    return reads, "".join(f"{value}\n" for value in secrets.values()).encode()


def _ssh_options() -> tuple[str, ...]:
    """Let `ssh` ask about a new host key only if someone can answer."""
    return SSH_OPTIONS if sys.stdin and sys.stdin.isatty() else (*SSH_OPTIONS, "-oBatchMode=yes")


def _probe_call(function: str, *arguments: object) -> bytes:
    source = files("comity.ops.deploy").joinpath("probe.py").read_text()
    call = f"print(json.dumps({function}(*json.loads({json.dumps(arguments)!r}))))"
    return json.dumps(f"{source}\n{call}").encode() + b"\n"
