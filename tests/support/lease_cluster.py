"""An in-memory cluster whose clocks can be stepped, with the client methods that leases use."""

from tests.support.memory_client import Client
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
WEEK_MS = 7 * DAY_MS
YEAR_MS = 365 * DAY_MS
COUNTER = "{job}.number"
"""The token counter of the lease `job`."""


class LeaseCluster:
    """One node in virtual time. It stands in for a redis-py client."""

    def __init__(self):
        self.cluster = settled_cluster(Cluster(1))
        self.call = Client(self.cluster)

    def execute_command(self, *words, **_):
        reply = self.call(words)
        assert not isinstance(reply, str), reply
        return reply

    def eval(self, *words):
        return self.execute_command("EVAL", *words)

    def mget(self, keys):
        return self.execute_command("MGET", *keys)

    def step_clock(self, by_ms):
        """Step the system clock, and write a log entry at the new time."""
        self.cluster.wall_ms += by_ms
        self.cluster.run(20)
        assert self.call("SET tick 1") == b"OK"

    def fix_clock(self):
        """Send the command that `comity fix-clock` sends, and check that it has a log to set back."""
        assert self.call("COMITY.RESETCLOCK") > 0
        self.cluster.run(20)
        assert self.cluster.hosts[1].default.clock_lead_ms() == 0

    def has_counter(self):
        return self.call(f"EXISTS {COUNTER}") == 1

    def next_token(self, lease_class):
        """Acquire and release the lease `job`, and return the token."""
        lease = lease_class(self, "job", lease_s=600)
        assert lease.acquire(timeout_s=0)
        token = lease.number
        lease.release()
        return token


def assert_increasing(tokens):
    assert tokens == sorted(set(tokens))
