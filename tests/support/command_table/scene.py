"""A cluster with users and one bad node, as an operator's shell sees it."""

import itertools
import json
import os
import re
import subprocess
from contextlib import contextmanager

from tests.support import bad_nodes
from tests.support.bad_nodes import CUT_OFF, DEAD, FAR_BEHIND, HUNG, PATIENCE_S, REFUSED
from tests.support.local_cluster import COMITY

from comity.ops.login import Login

ADMIN = Login(False, "admin", "a-long-enough-test-password")
STEPS = {
    DEAD: r"\bstart (it|the|that|node)",
    HUNG: r"\b(re)?start (it|the|that|node)|check the network",
    CUT_OFF: r"check the network|open the peer ports|reconnect",
    REFUSED: r"comity (deploy )?rebuild",
    FAR_BEHIND: r"needs only time|\bwait\b|caught up",
}
"""The advice that helps in each state."""
DIAGNOSIS = r"`comity (status|doctor)"
"""Other commands may refer to these two, which must give that advice."""


def prepare(cluster):
    """Give a healthy cluster its data and its users."""
    cluster.change("KEYSPACE", "CREATE", "orders")
    for words in (
        "SET order paid",
        "SET orders:1 paid",
        f"ACL SETUSER admin on >{ADMIN.password} ~* &* +@all",
    ):
        bad_nodes.call(cluster.node(1), *words.split())
    cluster.settle()
    for node in cluster.nodes:
        node.login = ADMIN
    cluster.change("ACL", "SETUSER", "default", "off")


class Scene:
    """Runs the commands of one row in `directory`, with the bad node's address first in COMITY_URL."""

    def __init__(self, cluster, state, number, directory, backend):
        self.cluster, self.state, self.directory, self.backend = cluster, state, directory, backend
        self.bad = cluster.node(number)
        self.good = [each for each in cluster.nodes if each is not self.bad]
        self.addresses = ",".join(each.endpoint.redis_address for each in (self.bad, *self.good))
        self.url = ADMIN.url(self.addresses)
        self.environment = {"COMITY_URL": self.url, "COMITY_PROFILE": str(directory / "profile.json")}
        self.history = []
        """The words of each command that has been started."""
        self._numbers = itertools.count()
        directory.mkdir()

    def call(self, *words):
        """Send a Redis command to a node that serves."""
        return bad_nodes.call(self.good[0], *words)

    def keyspace(self, name):
        return json.loads(self.call("KEYSPACE", "INFO", name))

    def group(self, name="default"):
        return json.loads(self.good[0].admin_get("/status", PATIENCE_S)[1])["groups"][name]

    @contextmanager
    def running(self, *words, typed=""):
        """Yield a command's process, which has the paths of its output in `logs`, and kill it on exit."""
        self.history.append(words := [*map(str, words)])
        stem = self.directory / str(next(self._numbers))
        given, *logs = (stem.with_suffix(suffix) for suffix in (".in", ".out", ".err"))
        given.write_text(typed)
        with given.open() as stdin, logs[0].open("w") as out, logs[1].open("w") as err:
            options = {"cwd": self.directory, "env": os.environ | self.environment}
            process = subprocess.Popen([*COMITY, *words], stdin=stdin, stdout=out, stderr=err, **options)
        process.logs = logs
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def run(self, *words, typed=""):
        with self.running(*words, typed=typed) as process:
            try:
                code = process.wait(PATIENCE_S)
            except subprocess.TimeoutExpired:
                code = None
        done = subprocess.CompletedProcess(words, code, *(each.read_text() for each in process.logs))
        assert code is not None, f"it does not end: {describe(done)}"
        assert "Traceback" not in done.stderr, describe(done)
        return done

    def works(self, *words, typed=""):
        """Run a command that two nodes must suffice for, and return its standard output."""
        done = self.run(*words, typed=typed)
        assert done.returncode == 0, describe(done)
        return done.stdout

    def json(self, *words):
        return json.loads(self.works(*words, "--json"))

    def advises(self, *words):
        """Run a command that must name the bad node and a step that helps."""
        return self.check_advice(self.run(*words))

    def works_or_advises(self, *words, typed=""):
        """Return a command's standard output if it succeeds, or else check its advice and return None."""
        done = self.run(*words, typed=typed)
        if done.returncode == 0:
            return done.stdout
        self.check_advice(done)
        return None

    def check_advice(self, done):
        text, at = " ".join((done.stdout + done.stderr).split()), self.bad.endpoint
        names = rf"(?i)\b(nodes?|without) (\d+(, | and ))*{at.node}\b|{at.redis_address}|{at.admin_address}"
        assert re.search(names, text), f"node {at.node} is not named: {describe(done)}"
        steps = STEPS[self.state] + ("" if done.args[0] in ("status", "doctor") else f"|{DIAGNOSIS}")
        assert re.search(steps, text, re.IGNORECASE), f"no step that helps: {describe(done)}"
        return done


def describe(done):
    return f"comity {' '.join(map(str, done.args))} exits with {done.returncode}:\n{done.stdout}{done.stderr}"
