"""Generated CLIENT ONCE requests are retried long afterwards: past upgrades, migrations, swaps and evictions.

Each request appends its own token to some lists, so the lists show how often it has run.
"""

import random
from collections import Counter
from dataclasses import dataclass

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.settling import run_until_settled

from comity.formats.versions import FLOOR, SUPPORTED, Formats
from comity.store.commands import session_export
from comity.store.limits import ReplicatedLimits, StoreLimits

FORMATS = (SUPPORTED.newest, FLOOR)
LIMITS = ReplicatedLimits(client_answers=6, client_answer_bytes=600, clients=150)
LISTS = [f"list{number}" for number in range(4)]
WIDE_READS = ("DBSIZE", f"EXISTS {' '.join(LISTS)}")
EPISODES = ("reshard", "swap", "restart", "long_run", "large_reply", "lose_node")


@dataclass
class Request:
    token: str
    keys: list
    commands: list
    may_be_forgotten: bool = False
    reply: object = None


class FailingCluster(Cluster):
    """Isolates a node once the nodes have sent a given number of frames."""

    victim, frames_left = 0, 0

    def turned(self, node, turn):
        self.frames_left -= len(turn.frames)
        if self.victim and self.frames_left < 0:
            self.cut |= {link for each in self.hosts for link in ((each, self.victim), (self.victim, each))}


class Life:
    def __init__(self, seed):
        self.rng, self.format = random.Random(seed), FORMATS[seed % len(FORMATS)]
        limits = StoreLimits(replicated=LIMITS)
        self.cluster = started(3, FailingCluster, formats=Formats(FLOOR, self.format), limits=limits)
        self.database, self.shards, self.sequence, self.name = 0, 1, 0, "first"
        self.retried, self.counts = [], Counter()
        self.lists = {key: [] for key in LISTS}
        self.is_crowded = False

    def run(self):
        episodes = [*self.rng.sample(EPISODES, len(EPISODES)), "reshard", "lose_node", "reshard"]
        episodes.insert(self.rng.randrange(3, 8), "upgrade")
        episodes += ["flood", *self.rng.sample(("swap", "reshard", "restart", "next_week"), 4)]
        for number, episode in enumerate(episodes):
            self.name, self.sequence = f"client{number}{self.rng.choice(('', '~comity-txn'))}", 0
            for _ in range(4):
                self._attempt(self._request())
            getattr(self, episode)()
            for request in self.retried[-4:] + self.rng.sample(self.retried, min(8, len(self.retried))):
                self._attempt(request)
            found = self._call(*(f"LRANGE {key} 0 -1" for key in LISTS))
            assert dict(zip(LISTS, found, strict=True)) == self.lists, f"lost or repeated after {episode}"
        return self.counts

    # -- episodes

    def reshard(self):
        self.shards = self.rng.choice([count for count in (1, 2, 3) if count != self.shards])
        self._change(f"KEYSPACE ALTER default SHARDS {self.shards}")

    def swap(self):
        """The data moves to the other database. A retry may be sent to either."""
        self._change("SWAPDB 0 1")
        for request in self.retried[-4:]:
            self._attempt(request)
        assert self._call("DBSIZE") == [0], "a retry ran again in the swapped database"
        self.database = 1 - self.database

    def restart(self):
        for node in self.rng.sample((1, 2, 3), 3):
            self.cluster.kill(node)
            self.cluster.start(node)
        run_until_settled(self.cluster)

    def upgrade(self):
        self.cluster.formats, self.format = SUPPORTED, SUPPORTED.newest
        self.restart()
        assert self._call("COMITY.FINALIZE") == [self.format]
        run_until_settled(self.cluster)
        self._attempt(self._request())

    def flood(self):
        """Strangers displace the sessions."""
        self._call(*(f"CLIENT ONCE s{n} 1 DEL s{n}" for n in range((LIMITS.clients + 20) * self.shards)))
        self._may_forget(self.retried)
        self.is_crowded = True

    def long_run(self):
        """The client's oldest requests leave its window."""
        for _ in range(3 * LIMITS.client_answers):
            self._attempt(self._request())
        self._may_forget(each for each in self.retried[: -LIMITS.client_answers] if self.name in each.token)

    def large_reply(self):
        value = "x" * 2 * LIMITS.client_answer_bytes
        once = f"CLIENT ONCE {self.name}-large 1 GETSET large new"
        assert self._call(f"SET large {value}", once, "SET large newer") == [OK, value.encode(), OK]
        reply, kept = self._call(once, "GET large")
        assert (reply.split()[0], kept) == ("INDETERMINATE", b"newer")

    def next_week(self):
        """Tombstones expire, and the clients have stopped retrying."""
        self.cluster.wall_ms += 7 * LIMITS.forgotten_ms
        self.restart()
        self.retried = []
        self._attempt(self._request())

    def lose_node(self):
        """A node is cut off in the middle of a request, which its client has sent to two nodes."""
        cluster, request = self.cluster, self._request()
        clients = [Client(cluster, node, self.database) for node in self.rng.sample((1, 2, 3), 2)]
        cluster.victim, cluster.frames_left = self.rng.randint(1, 3), self.rng.randrange(25)
        for client in clients:
            client.send(*request.commands)
        cluster.run(self.rng.choice((200, 1500, 7000)))
        cluster.victim, cluster.cut = 0, set()
        for client in clients:
            reply = client.receive(len(request.commands), 20_000)[-1]
            if isinstance(reply, str):
                assert reply.startswith(("INDETERMINATE", "TRYAGAIN", "CLUSTERDOWN")), reply
            else:
                self._check(request, reply)
        run_until_settled(cluster)

    # -- steps

    def _request(self):
        self.sequence += 1
        once = f"CLIENT ONCE {self.name} {self.sequence}"
        token = f"format{self.format}/{self.name}/{self.sequence}"
        keys = self.rng.sample(LISTS, self.rng.choice((1, 1, 2, 3)))
        pushes = [f"RPUSH {key} {token}" for key in keys]
        is_single = len(keys) == 1 and self.rng.random() < 0.7
        pushes += self.rng.sample(("PING", *WIDE_READS), self.rng.randrange(2))
        commands = [f"{once} {pushes[0]}"] if is_single else ["MULTI", *pushes, f"{once} EXEC"]
        self.retried.append(Request(token, keys, commands))
        return self.retried[-1]

    def _may_forget(self, requests):
        for request in requests:
            request.may_be_forgotten = True

    def _attempt(self, request):
        reply = self._call(f"HELLO {self.rng.choice((2, 3))}", *request.commands)[-1]
        if request.may_be_forgotten and str(reply).startswith("INDETERMINATE"):
            self.counts["forgotten"] += 1
        else:
            self._check(request, reply)

    def _check(self, request, reply):
        if request.reply is not None:
            assert reply == request.reply, f"a retry of {request} got {reply}"
            self.counts["replayed"] += 1
            return
        request.reply = reply
        for key in request.keys:
            self.lists[key].append(request.token.encode())
        lengths = reply[: len(request.keys)] if isinstance(reply, list) else [reply]
        assert lengths == [len(self.lists[key]) for key in request.keys], request

    def _change(self, command):
        assert self._call(command) == [OK]
        run_until_settled(self.cluster)
        if self.is_crowded:  # Full tables of sessions do not fit into one.
            self._may_forget(self.retried)

    def _call(self, *commands):
        client = Client(self.cluster, self.rng.randint(1, 3), self.database)
        replies = client.pipeline(*commands, within_ms=20_000)
        self.cluster.finish_with(client.node, client.connection)
        return replies


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in range(1, 60))])
@pytest.mark.usefixtures("state_checks")
def test_late_retry_gets_the_first_reply_and_never_runs_again(seed, monkeypatch):
    monkeypatch.setattr(session_export, "PAGE_SESSIONS", 5)
    monkeypatch.setattr(session_export, "PAGE_TOMBSTONES", 20)
    counts = Life(seed).run()
    assert counts["replayed"] > 30
    assert counts["forgotten"]
