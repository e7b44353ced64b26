"""Runs on a host, whose comity may be older or missing. It needs only the standard library of Python 3.7."""

from __future__ import annotations

import errno
import http.client
import ipaddress
import json
import os
import pwd
import re
import shutil
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

CONNECT_TIMEOUT_S = 5.0
NO_PROGRAM = "no comity with the backup extra was found there"
# Runs in other releases too. Under a retention rule, a backup works without the right to delete.
TRY_BUCKET = """
import contextlib, json, sys
from comity.backup.errors import BackupError
from comity.backup.targets import target_at
try:
    target = target_at(sys.argv[1])
    target.fail_fast()
    has_backup = "label" in target.sizes()
    target.put("comity-deploy-check", b"You can delete this object.")
    with contextlib.suppress(BackupError):
        target.delete(["comity-deploy-check"])
    print(json.dumps({"has_backup": has_backup}))
except BackupError as error:
    print(json.dumps({"error": str(error)}))
"""


def facts(address: str, ports: list[int], services: dict[str, dict[str, str]]) -> dict[str, Any]:
    """Return the fields of `HostFacts`."""
    program = shutil.which("comity") or ""
    return {
        "missing": _missing_programs(),
        "address_error": _address_error(address) if address else "",
        "busy_ports": [port for port in ports if _is_busy(address, port)],
        "memory_bytes": _memory_bytes(),
        "cpus": os.cpu_count() or 0,
        "program": program,
        "version": _output(program, "--version").rpartition(" ")[2] if program else "",
        **{role: _service(**paths) for role, paths in services.items()},
    }


def listen(address: str, ports: list[int]) -> None:
    """Accept connections on these ports until the standard input closes."""
    listeners = [_bound(address, port) for port in ports]
    for listener in listeners:
        listener.listen()
    sys.stdout.write("listening\n")
    sys.stdout.flush()
    sys.stdin.read()


def connect(targets: list[tuple[str, int]]) -> list[str]:
    """Return why each (address, port) cannot be reached, or "" for one that can."""
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(_connect_error, targets))


def front_error(address: str, port: int, page: str, authority: str) -> str:
    """Return why the etcd front on this host does not serve, or ""."""
    try:
        context = ssl.create_default_context(cafile=authority)
        context.check_hostname = False
        connection = http.client.HTTPSConnection(address, port, timeout=CONNECT_TIMEOUT_S, context=context)
        connection.request("GET", page)
        reply = connection.getresponse()
        return "" if reply.status == http.client.OK else reply.read(300).decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        return str(error) or "no answer"


def try_target(
    url: str, directory: str, variables: dict[str, str], service: str, secrets: str
) -> dict[str, Any]:
    """Return the fields of `TargetFacts`. The backup's `service` and its `secrets` may not exist yet."""
    if directory:
        error = _directory_error(directory, service)
        return {"error": error, "has_backup": os.path.exists(os.path.join(directory, "label"))}
    overrides = "".join(
        _text(str(each)) for each in Path("/etc/systemd/system").glob(f"{service}.*.d/*.conf")
    )
    python = re.match(r"#! *(.*python[0-9.]*)", _text(shutil.which("comity") or ""))
    if re.search("Environment|Credential|Exec|Bind|Namespace", overrides):
        obstacle = f"a drop-in file changes the environment of {service}"
    elif any(each.startswith(f"{secrets}/") and not os.path.exists(each) for each in variables.values()):
        obstacle = f"a variable names a file that is not yet in {secrets}"
    elif not python or not _succeeds(*python[1].split(), "-I", "-c", "import obstore"):
        obstacle = NO_PROGRAM
    else:
        inherited = dict(re.findall(r"(?m)^(\w+)=(?:\$')?(.*?)'?$", _output("systemctl", "show-environment")))
        return try_bucket(python[1].split(), url, {**inherited, "HOME": f"/var/lib/{service}", **variables})
    return {"is_tried": False, "error": obstacle}


def try_bucket(python: list[str], url: str, variables: dict[str, str], timeout_s: int = 60) -> dict[str, Any]:
    """List a bucket and write to it with only these variables, and return the fields of `TargetFacts`."""
    command = [*python, "-I", "-c", TRY_BUCKET, url]
    try:
        done = subprocess.run(command, capture_output=True, env=variables, timeout=timeout_s, check=False)
        return dict(json.loads(done.stdout))
    except (OSError, ValueError, subprocess.TimeoutExpired):
        return {"is_tried": False, "error": "the attempt did not finish"}


def _directory_error(directory: str, account: str) -> str:
    """Return why an account could not write to a directory. The installer gives it one that is empty."""
    existing = next(each for each in (Path(directory), *Path(directory).parents) if os.path.exists(each))
    if not existing.is_dir():
        return f"{existing} is not a directory"
    if os.statvfs(existing).f_flag & os.ST_RDONLY:
        return f"{existing} is on a read-only file system"
    with suppress(KeyError):
        group = pwd.getpwnam(account).pw_gid
        as_account = ("setpriv", f"--reuid={account}", f"--regid={group}", "--init-groups")
        if _entries(directory) and not _succeeds(*as_account, "test", "-w", directory):
            return f"let the account {account} write to {directory}"
    return ""


def _connect_error(target: tuple[str, int]) -> str:
    try:
        socket.create_connection((target[0], target[1]), CONNECT_TIMEOUT_S).close()
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _bound(address: str, port: int) -> socket.socket:
    family, kind, _, _, where = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
    listener = socket.socket(family, kind)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(where)
    except OSError:
        listener.close()
        raise
    return listener


def _missing_programs() -> list[str]:
    missing = [name for name in ("openssl", "setpriv", "tar") if not shutil.which(name)]
    if not os.path.isdir("/run/systemd/system"):
        missing.append("systemd")
    return missing


def _address_error(address: str) -> str:
    try:
        with _bound(address, 0) as listener:
            own = listener.getsockname()[0]
    except socket.gaierror:
        return f"cannot resolve {address}"
    except OSError:
        return f"does not have the address {address}"
    if ipaddress.ip_address(own.partition("%")[0]).is_loopback:
        return f"resolves {address} to {own}, which no other host can reach"
    return ""


def _is_busy(address: str, port: int) -> bool:
    try:
        _bound(address, port).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def _memory_bytes() -> int:
    """Return the memory that install.sh divides between the host's nodes."""
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limit = _text("/sys/fs/cgroup/memory.max").strip()
    return min(machine, int(limit)) if limit.isdigit() else machine


def _service(name: str, secrets: str, settings: str, unit: str, data: str) -> dict[str, Any]:
    existing = next(each for each in (Path(data), *Path(data).parents) if os.path.isdir(each))
    return {
        "installed_id": _text(secrets, "installed-id").strip(),
        "authority": _text(secrets, "ca.crt"),
        "certificate": _text(secrets, "node.crt"),
        "revocations": _text(secrets, "revoked.crl"),
        "settings": _text(settings),
        "settings_before": _text(f"{settings}.before") if settings else "",
        "description": _text(secrets, "deployment.json"),
        "target_line": "".join(re.findall("(?m)^BACKUP_URL=.*", _text(secrets, "backup.env"))[-1:]),
        "has_files": bool(_entries(secrets)) or os.path.exists(unit) or os.path.exists(settings),
        "has_unit": os.path.exists(unit),
        "is_active": os.path.exists(unit) and _has_process(name),
        "data_entries": _entries(data),
        "data_id": _node_in(data, "identity.json"),
        "successor_id": _node_in(data, "successor.json"),
        "data_bytes": sum(_size(os.path.join(data, each)) for each in ("wal", "state")),
        "free_bytes": shutil.disk_usage(existing).free,
    }


def _has_process(service: str) -> bool:
    """A node that is still reading its data runs, although systemd does not call it active."""
    return _output("systemctl", "show", "--value", "--property", "MainPID", service) not in ("", "0")


def _text(*path: str) -> str:
    try:
        return Path(*path).read_text("utf-8", "replace")
    except OSError:
        return ""


def _entries(directory: str) -> list[str]:
    try:
        return sorted(
            name for name in os.listdir(directory) if name != "lost+found" and not name.endswith(".new")
        )
    except OSError:
        return []


def _node_in(*path: str) -> int:
    try:
        return int(json.loads(_text(*path))["node"])
    except (ValueError, KeyError, TypeError):
        return 0


def _size(directory: str) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):
                total += os.path.getsize(os.path.join(parent, name))
    return total


def _output(*command: str) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def _succeeds(*command: str) -> bool:
    try:
        return not subprocess.run(command, capture_output=True, check=False).returncode
    except OSError:
        return False
