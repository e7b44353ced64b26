"""Runs on a host as root, to read the backup and to move a node's data. Like `probe`, it needs only the
standard library of Python 3.7.

An error for the operator ends the program through `sys.exit`. Secrets arrive in the environment.
"""

from __future__ import annotations

import json
import os
import pwd
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tarfile
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

OPERATOR_SETTINGS = "/etc/comity-backup.env"
INSTALLED_SETTINGS = "/etc/comity-backup/backup.env"
BACKUP_ACCOUNT = "comity-backup"
KEY_OPTION = "--encryption-key=env:DEPLOY_BACKUP_KEY"
STAGING = "restore-staging"
COPY_PASSES = 3
"""A running backup moves segments into new bundles during a copy. A further pass fetches those."""


def parse_environment(text: str) -> dict[str, str]:
    """Parse an EnvironmentFile of systemd, which a shell would read differently."""
    found = {}
    setting = r"""^[ \t]*(\w+)[ \t]*=[ \t]*(?:'([^']*)'|"((?:\\.|[^"\\])*)"|((?:\\.|[^\\\n])*))"""
    for name, single, double, bare in re.findall(setting, text, re.MULTILINE | re.DOTALL):
        double_text = re.sub(r'\\(?:\n|(["\\`$]))', r"\1", double)
        found[name] = single + double_text + re.sub(r"\\(?:\n|(.))", r"\1", bare.rstrip())
    return found


def _environment(service: str, *files: str) -> dict[str, str]:
    """Return the variables that a service gets from its unit and from these files."""
    command = ["systemctl", "show", "--value", "--property=Environment", service]
    words = shlex.split(subprocess.run(command, capture_output=True, text=True, check=False).stdout)
    found = {name: value for name, _, value in (word.partition("=") for word in words)}
    for file in files:
        with suppress(FileNotFoundError):
            found.update(parse_environment(Path(file).read_text("utf-8")))
    return found


def _backup_environment() -> dict[str, str]:
    given = parse_environment(json.loads(os.environ["DEPLOY_BACKUP_OPTIONS"]))
    return {**os.environ, **_environment(BACKUP_ACCOUNT, OPERATOR_SETTINGS), **given}


def _become(account: str) -> None:
    entry = pwd.getpwnam(account)
    os.initgroups(account, entry.pw_gid)
    os.setgid(entry.pw_gid)
    os.setuid(entry.pw_uid)


def _become_reader_of(directory: str) -> None:
    """A file server may deny root what it allows the backup's account."""
    if directory and not os.access(directory, os.R_OK | os.X_OK):
        with suppress(KeyError):
            _become(BACKUP_ACCOUNT)


def _beside(data: str, name: str) -> Path:
    """Return a path on the data directory's file system that a node does not take for a stray file."""
    real = os.path.realpath(data)
    mounts = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    return Path(real, "lost+found", name) if real.replace(" ", "\\040") in mounts else Path(f"{real}.{name}")


def inspect(program: str, url: str, directory: str) -> dict[str, Any]:
    """Return the fields of `Archive`. `directory` is that of a file:// URL. Without `program`, read less."""
    variables = _backup_environment()
    found: dict[str, Any] = {"own_target": variables.get("BACKUP_URL", "")}
    found["installed_target"] = _environment(BACKUP_ACCOUNT, INSTALLED_SETTINGS).get("BACKUP_URL", "")
    _become_reader_of(directory)
    if directory and not (os.path.isdir(directory) and os.listdir(directory)):
        return {**found, "error": f"{directory} is missing or empty"}
    found["is_readable_by_root"] = os.getuid() == 0
    if not program:
        return found
    command = [program, "backup", "status", url, KEY_OPTION, "--json"]
    done = subprocess.run(command, capture_output=True, text=True, env=variables, check=False)
    return {**found, **(json.loads(done.stdout) if done.stdout else {"error": done.stderr.strip()})}


def send_archive(directory: str) -> None:
    """Write the backup's objects to standard output, as a tar archive."""
    _become_reader_of(directory)
    sent: set[str] = set()
    with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as tar:
        for _ in range(COPY_PASSES):
            for name in sorted({each.name for each in os.scandir(directory) if each.is_file()} - sent):
                sent.add(name)
                with suppress(FileNotFoundError), Path(directory, name).open("rb") as file:
                    tar.addfile(tar.gettarinfo(arcname=name, fileobj=file), file)


def begin_staging(data: str) -> str:
    """Create an empty directory for building a node, and return its path. An old one has only copies."""
    staging = _beside(data, STAGING)
    shutil.rmtree(staging, ignore_errors=True)
    staging.parent.mkdir(0o700, exist_ok=True)
    staging.mkdir(0o700)
    (staging / "archive").mkdir()
    return str(staging)


def build(program: str, data: str, settings: str, arguments: list[str]) -> Any:
    """Restore into the staging directory, and return the result of `comity restore --json`."""
    staging = _beside(data, STAGING)
    (staging / "comity.toml").write_text(settings, "utf-8")
    variables = {**_environment("comity"), **_backup_environment()}
    command = [program, "restore", *arguments, KEY_OPTION, f"--config={staging}/comity.toml", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, env=variables, check=False)
    shutil.rmtree(staging if done.returncode else staging / "archive")
    if done.returncode:
        sys.exit(done.stderr.strip() or "comity restore was killed, perhaps for lack of memory")
    return json.loads(done.stdout)


def has_staged(data: str, name: str) -> bool:
    """Return whether `move_in` has a node to move, or has moved it. `name` identifies the restore."""
    staging = _beside(data, STAGING)
    return (staging / "node/identity.json").exists() or (staging / name).exists()


def move_aside(data: str, name: str) -> str:
    """Empty a stopped node's data directory, unless `move_in` has begun to fill it. Return where the old
    files are, or "" if there were none.
    """
    aside = _beside(data, name)
    if os.path.isdir(data) and not (_beside(data, STAGING) / name).exists():
        for entry in sorted(set(os.listdir(data)) - {"lost+found"}):
            aside.parent.mkdir(0o700, exist_ok=True)
            aside.mkdir(0o700, exist_ok=True)
            destination = aside / entry
            while os.path.lexists(destination):  # Someone has started the node since an interruption.
                destination = Path(f"{destination}.again")
            Path(data, entry).rename(destination)
        _sync(data)
    return str(aside) if aside.exists() else ""


def move_in(data: str, name: str) -> None:
    """Move the staged files into a data directory that `move_aside` has emptied."""
    staging, owner = _beside(data, STAGING), os.stat(data)
    (staging / name).touch()
    for path in (staging / "node").rglob("*"):
        os.chown(path, owner.st_uid, owner.st_gid)
    # No node starts on a part of the files.
    for path in sorted((staging / "node").iterdir(), key=lambda each: each.name == "identity.json"):
        _sync(data)
        path.rename(Path(data, path.name))
    _sync(data)


def end_staging(data: str) -> None:
    """Delete the staging directory."""
    shutil.rmtree(_beside(data, STAGING), ignore_errors=True)


def _sync(path: str) -> None:
    subprocess.run(["sync", "-f", path], check=True)


def undo(arguments: list[str]) -> None:
    """Run `comity restore --before` with the backup's account and settings, and exit with its code.

    It gets a terminal, so that it asks. The end of standard input interrupts it.
    """
    variables = {**os.environ, **_environment(BACKUP_ACCOUNT, INSTALLED_SETTINGS, OPERATOR_SETTINGS)}
    variables.update(COMITY_URL=os.environ["COMITY_URL"], TMPDIR=pwd.getpwnam(BACKUP_ACCOUNT).pw_dir)
    variables.update(HOME=variables["TMPDIR"], PYTHONUNBUFFERED="1")
    command = ["comity", "restore", variables["BACKUP_URL"], *variables.get("BACKUP_KEY_OPTION", "").split()]
    keyboard, terminal = os.openpty()
    _become(BACKUP_ACCOUNT)
    child = subprocess.Popen([*command, *arguments], stdin=terminal, stderr=subprocess.STDOUT, env=variables)

    def relay() -> None:
        for typed in iter(lambda: os.read(0, 100), b""):
            os.write(keyboard, typed)
        child.send_signal(signal.SIGINT)

    threading.Thread(target=relay, daemon=True).start()
    sys.exit(child.wait())
