"""What other commands find in the --data of `comity up`.

DATA/node-N/    the data directory of the node in place N, which also decides its ports
DATA/up.lock    the process id of `comity up`, which keeps the file open
DATA/up.url     where its nodes listened last, the base port first
DATA/up.log     what it says with --detach
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from comity.ops.login import Login, login_in
from comity.server.datadir import user_of
from comity.server.errors import StartError
from comity.server.replacement import successor_in

LOCK, URL, LOG = "up.lock", "up.url", "up.log"
DISK_KEY = "secrets/disk.key"
"""The key for encryption at rest of a cluster that was created with --secure."""
PORTS = (("Redis", 0), ("peer", 100), ("admin", 200))


def places_in(data: Path) -> dict[int, Path]:
    """The directories of nodes, by the number in their names."""
    found = [path for path in data.glob("node-*") if re.fullmatch(r"node-[1-9]\d{0,3}", path.name)]
    return dict(sorted((int(path.name.removeprefix("node-")), path) for path in found if path.is_dir()))


def number_at(data: Path, place: int) -> int:
    """The number of a node in its cluster: that of its place, until it is rebuilt."""
    with suppress(StartError):  # The node says so when it starts.
        if successor := successor_in(data / f"node-{place}"):
            return successor.node
    return place


def runner_of(data: Path) -> int:
    """The process of the `comity up` that runs there, 0 for none."""
    return user_of(str(data), LOCK)


@contextmanager
def running(data: Path, url: str) -> Iterator[None]:
    """Be that process, unless there is one. Raises `OSError`."""
    if runner_of(data):
        yield
        return
    with (data / LOCK).open("wb", buffering=0) as lock:
        lock.write(b"%d\n" % os.getpid())
        (data / URL).write_text(url, encoding="utf-8")
        yield


def addresses_at(url: str, place: int) -> dict[str, str]:
    """Where the node in a place listens, by the names of its settings. url: as `url_of` has it."""
    host, _, base_port = login_in(url)[1].split(",")[0].rpartition(":")
    return {name.lower(): f"{host}:{int(base_port) + offset + place - 1}" for name, offset in PORTS}


def url_of(data: Path) -> str:
    """A --url for the cluster there, "" where there is none. For a secure one this sets COMITY_CA."""
    from comity.server import pki_dir, tls

    try:
        url = (data / URL).read_text(encoding="utf-8")
        if not url.startswith("rediss://"):
            return url
        password = (data / "secrets" / pki_dir.PASSWORD).read_text(encoding="ascii")
    except (OSError, ValueError):
        return ""
    os.environ["COMITY_CA"] = str(data / "secrets" / tls.AUTHORITY)
    return Login(True, pki_dir.ADMIN, password).url(url.removeprefix("rediss://"))
