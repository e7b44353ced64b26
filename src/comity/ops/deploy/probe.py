"""Runs on a host, whose comity may be older or missing. It needs only the standard library of Python 3.7."""

from __future__ import annotations

import errno
import ipaddress
import json
import os
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

CONNECT_TIMEOUT_S = 5.0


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
        "has_files": bool(_entries(secrets)) or os.path.exists(unit) or os.path.exists(settings),
        "has_unit": os.path.exists(unit),
        "is_active": os.path.exists(unit) and _succeeds("systemctl", "is-active", "--quiet", name),
        "data_entries": _entries(data),
        "data_id": _node_in(data, "identity.json"),
        "successor_id": _node_in(data, "successor.json"),
        "data_bytes": sum(_size(os.path.join(data, each)) for each in ("wal", "state")),
        "free_bytes": shutil.disk_usage(existing).free,
    }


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
