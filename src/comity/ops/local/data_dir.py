"""The layout of the --data directory of `comity up`.

DATA/node-N/    the data of the node with configured ID N, which also determines its ports
DATA/up.lock    the process ID of `comity up`, which keeps the file open
DATA/up.url     the nodes' latest Redis addresses, starting with the base port
DATA/up.log     the output of `comity up --detach`
DATA/up.probe   the password of the probe's user, once `comity user add` has closed `default`
DATA/up.front   the same for the etcd fronts
DATA/before-*/  the nodes' directories from before this version raised their format
"""

import fcntl
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from comity.ops.login import Login, login_in
from comity.parsing import read_password
from comity.server.disk.datadir import lock_holder
from comity.server.errors import StartError
from comity.server.replacement import read_replacement

LOCK, URL, LOG = "up.lock", "up.url", "up.log"
"""The names of the lock file, the file with the cluster's URL, and the log file."""
PROBE_USER, PROBE_PASSWORD = "comity-probe", "up.probe"
FRONT_USER, FRONT_PASSWORD = "etcd-front", "up.front"
DISK_KEY_FILE = "secrets/disk.key"
"""The key for encryption at rest of a cluster that was created with --secure."""
PORTS = (("Redis", 0), ("peer", 100), ("admin", 200))
"""Each port of a node, with its offset from that node's Redis port."""


def node_directories(data: Path) -> dict[int, Path]:
    """Return the node directories in `data`, by configured node ID."""
    found = [path for path in data.glob("node-*") if re.fullmatch(r"node-[1-9]\d{0,3}", path.name)]
    return dict(sorted((int(path.name.removeprefix("node-")), path) for path in found if path.is_dir()))


def current_node_id(data: Path, place: int) -> int:
    """Return the current cluster ID of the node whose configured ID is `place`. The two differ after a
    rebuild.
    """
    with suppress(StartError):  # The node reports this error when it starts.
        if successor := read_replacement(data / f"node-{place}"):
            return successor.node
    return place


def supervisor_pid(data: Path) -> int:
    """Return the process ID of the `comity up` that is running in `data`, or 0."""
    return lock_holder(str(data), LOCK)


@contextmanager
def register_supervisor(data: Path, url: str) -> Iterator[None]:
    """Record this process as the `comity up` of `data`, unless one is already running. May raise
    `OSError`.
    """
    if supervisor_pid(data):
        yield
        return
    with (data / LOCK).open("wb", buffering=0) as lock:
        with suppress(BlockingIOError):  # Without /proc, only the lock shows that the process is alive.
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        lock.write(b"%d\n" % os.getpid())
        (data / URL).write_text(url, encoding="utf-8")
        yield


def addresses_at(url: str, place: int) -> dict[str, str]:
    """Return the redis, peer and admin addresses of the node whose configured ID is `place`, given the
    cluster's URL from `url_of`.
    """
    host, _, base_port = login_in(url)[1].split(",")[0].rpartition(":")
    return {name.lower(): f"{host}:{int(base_port) + offset + place - 1}" for name, offset in PORTS}


def url_of(data: Path) -> str:
    """Return the URL of the local cluster in `data`, or "" if there is none. For a TLS cluster, also set
    COMITY_CA.
    """
    url, ca = url_and_ca_of(data)
    if ca:
        os.environ["COMITY_CA"] = ca
    return url


def url_and_ca_of(data: Path) -> tuple[str, str]:
    """Return the URL of the local cluster in `data` and the path of its CA certificate, or "" for none."""
    try:
        url = (data / URL).read_text(encoding="utf-8")
        if not url.startswith("rediss://"):
            return url, ""
        from comity.server import pki_dir, tls

        password = read_password(data / "secrets" / pki_dir.ADMIN_PASSWORD_FILE)
    except OSError, ValueError:
        return "", ""
    ca = (data / "secrets" / tls.CA_CERTIFICATE_FILE).absolute()  # A client reads it for each connection.
    return Login(True, pki_dir.ADMIN, password).url(url.removeprefix("rediss://")), str(ca)
