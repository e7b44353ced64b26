"""Runs scripts on a host as root, over the system's `ssh`."""

import json
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from importlib.resources import files
from pathlib import Path
from typing import IO, cast

import msgspec

from comity.ops.deploy import login_shell, ssh
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import BACKUP_SERVICE, NODE_SERVICE, PORTS, PROGRAM_DIRECTORY, Service
from comity.ops.hosts.rendering import INSTALLER

SSH_FAILED = 255
SHOWN_LINES = 8
"""How many lines of a failed script's output or of a service's log an error quotes."""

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
    settings_before: str = ""
    """The settings from before a change that is unfinished."""
    description: str = ""
    """The text of deployment.json."""
    target_line: str = ""
    """The line of the backup's backup.env that sets BACKUP_URL."""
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


class TargetFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a machine has found out about a backup's target."""

    error: str = ""
    """Why the target cannot be used, or why it was not tried. It may quote a secret."""
    is_tried: bool = True
    has_backup: bool = False


@dataclass(frozen=True)
class Host:
    """A machine that admits an SSH login as root, or one with passwordless `sudo`."""

    destination: str
    """[USER@]HOST. HOST may be an alias from ssh's configuration; `str` gives its address."""

    def __post_init__(self) -> None:
        if not re.fullmatch(r"([^\s@-][^\s]*@)?[^\s@-][^\s@]*", self.destination):
            raise CommandError(f"{self.destination!r} must be [USER@]HOST, such as root@10.0.0.1", 2)

    def __str__(self) -> str:
        return ssh.address_of(self.destination)

    def with_user(self, user: str) -> Host:
        """Return this host with another login."""
        return Host(f"{user}@{self.destination.rpartition('@')[2]}")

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
        with (
            tempfile.TemporaryFile() as errors,
            subprocess.Popen(command, bufsize=0, stdin=pipe, stdout=pipe, stderr=errors) as process,
        ):
            assert process.stdin is not None
            assert process.stdout is not None
            output = login_shell.Output(process.stdout)
            with suppress(BrokenPipeError):
                process.stdin.write(values)
            with suppress(BrokenPipeError):
                yield process.stdin, cast("IO[bytes]", output)
            rest = process.communicate()[0]
            self._require_success(process.returncode, output.unread + rest, errors)

    def read(self, path: str) -> str:
        """Return the text of a file, or "" if it is missing."""
        return self.run('[ ! -e "$1" ] || cat "$1"', path)

    def write(self, path: str, data: bytes, owner: str = "root") -> None:
        """Replace a file atomically and durably, for only `owner` to read. For "root", a file that exists
        keeps its owner and its mode.
        """
        self.run(_WRITE, path, str(len(data)), owner, stdin=data)

    def has_path(self, path: str) -> bool:
        """Return whether a file or a directory exists."""
        return bool(self.run('[ ! -e "$1" ] || echo .', path))

    def has_files_in(self, directory: str) -> bool:
        """Return whether a directory has anything but lost+found, or exists and cannot be listed."""
        script = '[ ! -e "$1" ] || find "$1/" -mindepth 1 -maxdepth 1 ! -name lost+found -print -quit || echo'
        return bool(self.run(script, directory))

    def has_program(self, name: str) -> bool:
        """Return whether a program is on the PATH, or at this path."""
        return bool(self.run('command -v "$1" || :', name))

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

    def front_error(self, address: str, port: int, page: str) -> str:
        """Return why the host's etcd front does not answer a probe's `page` with 200, or ""."""
        authority = f"{NODE_SERVICE.secrets}/ca.crt"
        return msgspec.json.decode(self._probe("front_error", address, port, page, authority), type=str)

    def try_target(self, url: str, directory: str, variables: Mapping[str, str]) -> TargetFacts:
        """Try a backup's target as its service would. `directory` is that of a file:// URL."""
        service = BACKUP_SERVICE
        found = self._probe("try_target", url, directory, variables, service.name, service.secrets)
        return msgspec.json.decode(found, type=TargetFacts)

    @contextmanager
    def listening(self, address: str, ports: Sequence[int]) -> Iterator[None]:
        """Accept connections on free ports, in place of a node that does not run yet."""
        with self.session(_PYTHON) as (request, reply):
            request.write(_probe_call("listen", address, list(ports)))
            if reply.readline():
                yield

    def install(self, folder: Path, *, start: bool = True, join_token: str = "") -> str:
        """Run a folder's installer, and return its output."""
        options = [] if start else ["--no-start"]
        if join_token:
            options += ["--join-token", "-"]
        return self._execute(
            ["sh", str(folder.absolute() / INSTALLER), *options, self.destination],
            f"{join_token}\n".encode(),
            {
                "COMITY_SSH_OPTIONS": " ".join(ssh.options_for(self.destination)),
                "COMITY_SSH_WRAPPER": login_shell.as_root(),
            },
        )

    def systemctl(self, action: str, service: Service) -> None:
        """Start, stop or restart a service."""
        self.run('systemctl "$1" "$2"', action, service.name)

    def failure_of(self, service: Service) -> str:
        """Return a message with the end of the service's log if it is not running, and otherwise ""."""
        script = """[ "$(systemctl show --value --property MainPID "$1")" -gt 0 ] ||
            { echo .; journalctl -qu "$1" -n "$2" -o cat || :; }"""
        found = self.run(script, service.name, str(SHOWN_LINES)).splitlines()
        if "." not in found:
            return ""
        lines = found[found.index(".") + 1 :]
        return "\n  ".join(
            [f"{service.name} is not running on {self}; see journalctl -u {service.name}", *lines]
        )

    def _probe(self, function: str, *arguments: object) -> str:
        return self._execute(self._command(_PYTHON), _probe_call(function, *arguments))

    def _command(self, script: str, arguments: Sequence[str] = (), wrapper: Sequence[str] = ()) -> list[str]:
        line = login_shell.as_root([*wrapper, "sh", "-ec", f"{_PREAMBLE}; {script}", "sh", *arguments])
        return ["ssh", *ssh.options_for(self.destination), self.destination, line]

    def _execute(self, command: list[str], stdin: bytes, variables: Mapping[str, str] | None = None) -> str:
        environment = {**os.environ, **(variables or {})}
        with tempfile.TemporaryFile() as errors:  # A shared connection may keep a pipe open.
            try:
                done = subprocess.run(
                    command, input=stdin, stdout=subprocess.PIPE, stderr=errors, env=environment, check=False
                )
            except OSError as error:
                raise CommandError(f"cannot run {command[0]}: {error.strerror}", 1) from None
            self._require_success(done.returncode, done.stdout, errors, quotes_output=True)
        return login_shell.own_part(done.stdout).decode(errors="replace")

    def _require_success(
        self, ssh_code: int, output: bytes, errors: IO[bytes], *, quotes_output: bool = False
    ) -> None:
        """A login may replace the exit code, or run nothing at all, so only the script's own code counts."""
        if (code := login_shell.exit_code_in(output)) == 0:
            return
        errors.seek(0)
        said = login_shell.own_part(errors.read())
        if not said and quotes_output and ssh_code != SSH_FAILED:
            said = login_shell.own_part(output)
        lines = said.decode(errors="replace").strip().splitlines()
        if code is None and ssh_code == SSH_FAILED:
            text = "\n  ".join(lines[-SHOWN_LINES:]) or "the connection was lost"
            raise HostUnreachableError(f"ssh {self.destination} failed: {text}")
        if code is None and (refusals := re.findall("sudo: .*", "\n".join(lines))):
            lines = [f"{refusals[-1]}; log in as root, or as a user with passwordless sudo"]
        ending = f"exit code {code}" if code else "the login ended before the command did"
        raise HostError(f"on {self}: " + ("\n  ".join(lines[-SHOWN_LINES:]) or ending))


def _handover(secrets: Mapping[str, str]) -> tuple[str, bytes]:
    """Return the start of a script that reads these variables, and its input."""
    assert not any("\n" in value for value in secrets.values())
    reads = "".join(f"IFS= read -r {name}; export {name}; " for name in secrets)
    return reads, "".join(f"{value}\n" for value in secrets.values()).encode()


def _probe_call(function: str, *arguments: object) -> bytes:
    source = files("comity.ops.deploy.remote").joinpath("probe.py").read_text()
    call = f"print(json.dumps({function}(*json.loads({json.dumps(arguments)!r}))))"
    return json.dumps(f"{source}\n{call}").encode() + b"\n"
