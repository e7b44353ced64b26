"""A cluster with TLS, users, encryption at rest and every kind of keyspace, and what a copy of it lacks."""

import os
import re
import secrets
import subprocess
from contextlib import contextmanager, suppress

import redis
from tests.support.local_cluster import COMITY
from tests.support.waiting import until

from comity.chaos.cluster import Cluster, connect
from comity.formats.versions import SUPPORTED
from comity.ops.login import Login

SECRET = secrets.token_hex(16).encode()
"""The value of every key. A file that has these bytes is not encrypted."""
KEYSPACES = {
    "sharded": "SHARDS 2",
    "chain": "REPLICATION chain",
    "primary": "REPLICATION primary-backup",
    "paxos": "REPLICATION paxos",
    "quorum": "REPLICATION quorum",
    "siblings": "REPLICATION quorum OPTION conflicts siblings",
    "gossip": "REPLICATION gossip",
    "lone": "REPLICAS 1 NODES 4",
}
KEYS = {(0, "plain"), (1, "plain"), *((0, f"{name}:key") for name in (*KEYSPACES, "external", "vault"))}
SIBLINGS = [SECRET, b"concurrent"]
PATIENCE_S = 90


class Site:
    """A cluster, and the shell of its operator, which has no terminal."""

    def __init__(self, cluster, source=None):
        self.cluster, self.directory = cluster, cluster.directory
        self.url = cluster.login.url(",".join(each.redis_address for each in cluster.endpoints))
        self.ca = (source or self).cluster.login.ca

    def start(self, *words, **options):
        variables = {"COMITY_URL": self.url, "COMITY_CA": self.ca, "XDG_STATE_HOME": str(self.directory)}
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, **options}
        command, environment = [*COMITY, *map(str, words)], os.environ | variables
        return subprocess.Popen(
            command, cwd=self.directory, env=environment, stdin=subprocess.DEVNULL, **options
        )

    def run(self, *words):
        with self.start(*words) as process:
            try:
                output = process.communicate(timeout=PATIENCE_S)[0]
            finally:
                process.kill()
        assert "Traceback" not in output, output
        return process.returncode, output

    def works(self, *words):
        code, output = self.run(*words)
        assert code == 0, output
        return output

    def call(self, *words, database=0):
        with self.cluster.node(1).client(PATIENCE_S) as client:
            client.execute_command("SELECT", database)
            return client.execute_command(*words)

    def values(self):
        """Return the values of `KEYS` that the cluster has, with their siblings."""
        found = {}
        with self.cluster.node(1).client(PATIENCE_S) as client:
            with suppress(redis.ResponseError):
                found["siblings"] = client.execute_command("COMITY.SIBLINGS", "siblings:key")
            for database, key in KEYS:
                with suppress(redis.ResponseError):
                    client.execute_command("SELECT", database)
                    found[database, key] = client.get(key)
        return {key: value for key, value in found.items() if value}

    def state(self):
        """Return what a refused command must leave as it is."""
        members = sorted(self.cluster.node(1).status()["groups"]["default"]["members"]["voters"])
        return self.values(), sorted(self.call("KEYSPACE", "LIST")), self.call("ACL LIST"), members

    def accepts(self, user="", password=""):
        """Return whether a client with this login, or with none, can read."""
        at, own = self.cluster.node(1).endpoint, self.cluster.login
        login = Login(own.secure, user, password, own.ca)
        with connect(at.host, at.redis_port, PATIENCE_S, login) as client:
            try:
                client.get("plain")
            except redis.AuthenticationError, redis.exceptions.NoPermissionError:
                return False
        return True

    def shortfalls(self, keys=KEYS):
        """Return how this cluster, which should have the source's `keys`, is worse than the source."""
        values = self.values()
        found = {key for key in keys if values.get(key) != SECRET}
        if (0, "siblings:key") in keys and values.get("siblings") != SIBLINGS:
            found.add("siblings")
        if self.accepts():
            found.add("open")
        if not self.cluster.node(1).status()["encrypted"]:
            found.add("clear text")
        return found


def has_clear_text(directory):
    return any(SECRET in path.read_bytes() for path in directory.rglob("*") if path.is_file())


@contextmanager
def protected_site(directory, backend_url):
    key = directory / "master.key"
    key.write_text(secrets.token_hex(32))
    options = ["--encryption-key", f"file:{key}", "--charters", str(directory / "charters")]
    with Cluster(
        4, directory=directory, secure=True, options=[*options, "--export-dir", str(directory)]
    ) as cluster:
        site = Site(cluster)
        site.key = f"file:{key}"
        site.works(
            "charter", "create", "vault", "--open", "--members", cluster.members, "--format", SUPPORTED.newest
        )
        cluster.start(PATIENCE_S)
        for name, words in {**KEYSPACES, "external": f"REPLICATION engine OPTION url {backend_url}"}.items():
            site.call("KEYSPACE", "CREATE", name, *words.split())
        site.call("ACL", "SETUSER", "shop", "on", ">shop", "~*", "+@read")
        cluster.settle(PATIENCE_S)
        fill(site)
        yield site


def fill(site):
    for database, key in KEYS:
        until(key, lambda: site.call("SET", key, SECRET, database=database), retry_on=redis.ResponseError)  # noqa: B023
    with site.cluster.node(1).client() as first, site.cluster.node(1).client() as second:
        for client in (first, second):
            client.execute_command("COMITY.SIBLINGS", "siblings:key")
        first.set("siblings:key", SIBLINGS[1])
        second.set("siblings:key", SIBLINGS[0])
    until("the source is complete", lambda: not site.shortfalls())


@contextmanager
def plain_site(directory, source, options=(), login=None):
    """Yield one node with default settings, on the data in `directory` if there is any."""
    with Cluster(1, directory=directory, options=options) as cluster:
        cluster.login = cluster.node(1).login = login or cluster.login
        cluster.start(PATIENCE_S)
        yield Site(cluster, source)


def named_options(output):
    return set(re.findall(r"--[a-z-]+", output))
