"""Import every module of comity, and use the dependencies that plain reads and writes do not reach.

`check_install.py` runs this in a new environment that has all extras. The only argument is a free base port.
"""

import importlib
import os
import pkgutil
import ssl
import subprocess
import sys
from base64 import b64encode
from http.client import HTTPSConnection
from pathlib import Path

import redis

import comity

COMITY = Path(sys.executable).with_name("comity")
LAZY_IMPORTS = ("dask.distributed", "obstore.exceptions", "obstore.store", "ray")
"""The modules of extras that comity imports only when it uses them."""


def run(*arguments: str) -> None:
    """Run a `comity` command that must succeed."""
    with open("output", "w+") as output:
        code = subprocess.call([COMITY, *arguments], stdout=output, stderr=output)
        output.seek(0)
        text = output.read()
    assert code == 0, f"comity {' '.join(arguments)} exited with {code}:\n{text}"


def use_secure_node(port: int) -> None:
    """Run a script and read the metrics, over TLS and with a password."""
    password, ca = (
        Path("comity-data/secrets/admin.password").read_text().strip(),
        "comity-data/secrets/ca.crt",
    )
    with redis.Redis(
        "127.0.0.1", port, username="admin", password=password, ssl=True, ssl_ca_certs=ca
    ) as node:
        script = "redis.call('SET', KEYS[1], cjson.encode({1})) return redis.call('GET', KEYS[1])"
        assert node.eval(script, 1, "key") == b"[1]"
    admin = HTTPSConnection("127.0.0.1", port + 200, context=ssl.create_default_context(cafile=ca))
    credentials = b64encode(f"admin:{password}".encode()).decode()
    admin.request("GET", "/metrics", headers={"Authorization": f"Basic {credentials}"})
    assert b"comity_ready" in admin.getresponse().read()


def main(port: int) -> None:
    """Import all modules, use an encrypted node and back it up, and run a pool of workers."""
    modules = [each.name for each in pkgutil.walk_packages(comity.__path__, "comity.")]
    for name in (*modules, *LAZY_IMPORTS):
        if not name.endswith(("__main__", "pytest_plugin", "pytest_seeds", "commit.alchemy")):
            importlib.import_module(name)
    os.mkdir("secure")
    os.chdir("secure")
    try:
        run("up", "--detach", "--secure", "--nodes", "1", "--base-port", str(port))
        use_secure_node(port)
        Path("backup.key").write_text(os.urandom(32).hex())
        backup = Path("backup").absolute().as_uri(), "--encryption-key", "file:backup.key"
        run("backup", "start", *backup)
        run("backup", "stop")
        run("backup", "verify", *backup)
    finally:
        run("down")
    run("simulate", "--seeds", "1", "--nodes", "3", "--faults", "none", "--jobs", "1")
    print("all modules import, and TLS, Lua, metrics, a backup and a simulation work")


if __name__ == "__main__":
    main(int(sys.argv[1]))
