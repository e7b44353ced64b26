"""Processes that share a lock, an election and a group on a simulated cluster, under random faults.

Holders are ranked by when they first believe that they hold a lease. The fenced resource logs the
rank of every write that it accepts, so the check does not depend on the tokens that it tests.
"""

import itertools
import random
from collections import Counter
from contextlib import suppress

from comity.blocks import (
    CommandError,
    Election,
    Group,
    IndeterminateError,
    Lock,
    NotHeldError,
    SimulatedCluster,
)
from comity.client import leases
from comity.client.runtimes import PATIENCE_S
from comity.simulator.runtime.external_backend import URL
from comity.units import SECOND_NS

NODES = (1, 2, 3)
LEASE_S = 2.0
"""The shortest that is safe, because the clocks of simulated nodes differ by up to 0.2 s."""
RECOVERY_S = 10 * LEASE_S
KEYS = range(20)
FAULTS = (
    "partition",
    "crash_nodes",
    "pause_node",
    "pause_holder",
    "crash_holder",
    "close_holder",
    "duplicate",
)
LOGGED_WRITE = """
local accepted = (function() {write} end)()
if accepted == 1 then redis.call('RPUSH', KEYS[2], ARGV[2]) end
return accepted
"""


class Listener:
    """Rebuilds a group's members from nothing but the reported differences."""

    def __init__(self, run):
        self.run, self.members, self.is_member = run, {}, False

    def __call__(self, change):
        require = self.run.require
        for name in change.left:
            require(self.members.pop(name, None), "wrong change: a stranger left")
        for name in change.joined:
            require(name not in self.members, "wrong change: a member joined twice")
        for name in change.updated:
            require(change.members[name] > self.members[name], "older data came back")
        self.members |= {name: change.members[name] for name in change.joined + change.updated}
        require(self.members == change.members, "wrong change: a difference is missing")
        self.is_member = change.is_member


class Process:
    """An application's process, which talks to one node."""

    def __init__(self, run, node, name):
        client = run.cluster.client(node)
        self.run, self.node, self.name, self.runtime = run, node, name, client.runtime
        self.execute, self.runtime.execute = self.runtime.execute, self.execute_unreliably
        self.data, self.listener = next(run.numbers), Listener(run)
        self.is_closed = self.is_told_to_lead = self.has_failed = False
        self.lock = Lock(client, f"{run.PREFIX}lock", lease_s=LEASE_S)
        self.election = Election(
            client,
            f"{run.PREFIX}election",
            name,
            lease_s=LEASE_S,
            on_elected=self.on_elected,
            on_lost=self.on_lost,
        )
        self.group = Group(
            client, f"{run.PREFIX}group", name, self.data, lease_s=LEASE_S, on_change=self.listener
        )
        for work in (self.take_turns(), self.campaign(), self.group._start(None)):
            self.runtime.spawn(work)

    @property
    def is_awake(self):
        return self.runtime.world.now_ns > self.runtime.paused_until_ns

    async def execute_unreliably(self, *command, patience_s=PATIENCE_S):
        """Let some requests arrive after their retries, and some replies be lost or meet a paused process."""
        rng = self.run.rng
        chance = rng.random() if self.run.has_faults and command[0] == "EVAL" else 1
        if chance < 0.04:
            self.run.network.spawn(self.run.deliver_late(command))
            raise IndeterminateError("INDETERMINATE the request is delayed")
        reply = await self.execute(*command, patience_s=patience_s)
        if chance < 0.07:
            raise IndeterminateError("INDETERMINATE the reply is lost")
        if chance < 0.08:
            self.runtime.pause(rng.uniform(0.2, 1.5) * LEASE_S)
            await self.runtime.sleep(0)
        return reply

    async def campaign(self):
        with suppress(RuntimeError):  # It may be closed first.
            await self.election._start()

    async def take_turns(self):
        rng = self.run.rng
        while not self.is_closed:
            if await self.lock._acquire(rng.choice((0, 0.5, LEASE_S))):
                if self.lock.held:
                    await self.work("lock", self.lock.token, self.run.rank_holder("lock"))
                with suppress(NotHeldError, CommandError):
                    await self.lock._release()
            await self.runtime.sleep(rng.uniform(0.2, 1.5))

    async def work(self, resource, token, rank):
        """Write twice, without checking the lease in between. A third write arrives after the run."""
        script = LOGGED_WRITE.format(write=leases.WRITE)
        command = "EVAL", script, 2, f"{{{resource}}}.value", f"{{{resource}}}.ranks", token, rank
        self.run.writes.append(command)
        for pause_s in (0, self.run.rng.uniform(0.1, LEASE_S)):
            await self.runtime.sleep(pause_s)
            with suppress(CommandError):
                await self.runtime.execute(*command)

    def on_elected(self, token):
        self.run.require(not self.is_told_to_lead, "elected twice without a loss")
        if self.election.token == token:
            unaware = [each for each in self.run.processes if each.is_told_to_lead and each.is_awake]
            self.run.require(not unaware, "two leaders: the earlier one was not notified")
            self.runtime.spawn(self.work("election", token, self.run.rank_holder("election")))
        self.is_told_to_lead, self.has_failed = True, self.run.draw_callback_failure()
        if self.has_failed:
            raise ConnectionError("a job has failed")

    def on_lost(self):
        self.is_told_to_lead = False

    def close(self):
        self.is_closed = True
        self.runtime.spawn(self.election._close())
        self.runtime.spawn(self.group._close())


class Run:
    """One seed. `check` raises `AssertionError` with the first violation."""

    PREFIX = ""

    def __init__(self, seed):
        self.rng, self.cluster = random.Random(seed), self.new_cluster(seed)
        self.numbers, self.counts = itertools.count(1), Counter()
        self.violations, self.writes = [], []
        self.has_faults = True
        client = self.cluster.client(self.rng.choice(NODES))
        self.network, self.listener = client.runtime, Listener(self)
        self.observer = Group(client, f"{self.PREFIX}group", lease_s=2 * LEASE_S, on_change=self.listener)
        self.observer.start()
        self.processes = [Process(self, node, f"member {node}") for node in NODES]

    @property
    def live(self):
        return [each for each in self.processes if not each.is_closed]

    def new_cluster(self, seed):
        return SimulatedCluster(seed=seed)

    def draw_faults(self):
        return self.rng.sample(FAULTS, 3)

    def draw_callback_failure(self):
        return False

    def check(self):
        self.advance(0.5)
        for fault in self.draw_faults():
            getattr(self, fault)(self.rng.uniform(0.3, 2) * LEASE_S)
            self.advance(self.rng.uniform(0, 0.5) * LEASE_S)
        self.has_faults = False
        self.check_recovery()
        return self.cluster.now_s, self.check_fencing()

    def advance(self, seconds):
        until_s = self.cluster.now_s + seconds
        while self.cluster.now_s < until_s:
            self.cluster.run(0.05)
            process = self.rng.choice(self.live)
            if self.has_faults and process.is_awake and self.rng.random() < 0.1:
                process.data = next(self.numbers)
                process.group.update(process.data)
            self.check_beliefs()
            assert not self.violations, self.violations[0]

    async def deliver_late(self, command):
        await self.network.sleep(self.rng.uniform(0, 1.5) * LEASE_S)
        with suppress(CommandError):
            await self.network.execute(*command)

    # -- faults

    def some_holder(self):
        holders = [each for each in self.live if each.election.is_leader or each.lock.held]
        return self.rng.choice(holders or self.live)

    def some_node(self):
        return self.rng.choice((self.cluster.leader() or 1, self.some_holder().node))

    def partition(self, seconds):
        for node in self.rng.choice(([self.some_node()], [self.some_node()], [1, 2])):
            self.cluster.partition(node)
        self.advance(seconds)
        self.cluster.heal()

    def crash_nodes(self, seconds):
        nodes = self.rng.choice(([self.some_node()], self.rng.sample(NODES, 2), NODES))
        for node in nodes:
            self.cluster.crash(node)
        self.advance(seconds)
        for node in nodes:
            self.cluster._process(node).boot()

    def pause_node(self, seconds):
        node = self.cluster._process(self.some_node())
        node.pause()
        self.advance(seconds)
        node.resume()

    def pause_holder(self, seconds):
        """The pause lasts into the next fault."""
        self.some_holder().runtime.pause(seconds + LEASE_S / 2)
        self.advance(seconds)

    def crash_holder(self, seconds):
        victim = self.some_holder()
        victim.runtime.crash()
        self.processes.remove(victim)
        self.advance(self.rng.choice((0, seconds)))
        name = self.rng.choice((victim.name, f"{victim.name}'s successor"))
        self.processes.append(Process(self, victim.node, name))

    def close_holder(self, seconds):
        self.some_holder().close()
        self.advance(seconds / 4)

    def duplicate(self, seconds):
        self.processes.append(Process(self, self.rng.choice(NODES), self.some_holder().name))
        self.advance(seconds / 4)

    # -- checks

    def require(self, condition, violation):
        """Record a violation. In a callback, an assertion would only be logged."""
        if not condition:
            self.violations.append(f"{violation}, at {self.cluster.now_s:.3f} s")

    def rank_holder(self, resource):
        self.check_beliefs()
        self.counts[resource] += 1
        return self.counts[resource]

    def check_beliefs(self):
        self.require(sum(each.election.is_leader for each in self.processes) <= 1, "two leaders")
        self.require(sum(each.lock.held for each in self.processes) <= 1, "two holders of the lock")

    def unsettled(self):
        """Return what has yet to recover, or None."""
        if not any(each.election.is_leader and each.is_told_to_lead for each in self.live):
            return "no leader"
        if any(each.election.is_leader and each.has_failed for each in self.live):
            return "the leader does no work"
        members = [each for each in self.live if each.group.is_member]
        if sorted(each.name for each in members) != sorted({each.name for each in self.live}):
            return "views differ: a name does not have exactly one member"
        views = [self.observer.members, self.listener.members]
        views += [view for each in self.live for view in (each.group.members, each.listener.members)]
        if any(view != {each.name: each.data for each in members} for view in views):
            return "views differ from the live members"
        if any(each.listener.is_member != (each in members) for each in self.processes):
            return "views differ: the last change has the wrong is_member"
        if any(sum(each.group.owns(key) for each in self.live) != 1 for key in KEYS):
            return "views differ: a key does not have exactly one owner"
        return None

    def check_recovery(self):
        """Wait until the lock has been taken again, and the rest has been steady for over a lease period."""
        began_s = steady_s = self.cluster.now_s
        turns, last, problem = self.counts["lock"], None, "the lock is stuck"
        while self.cluster.now_s < steady_s + 1.1 * LEASE_S or self.counts["lock"] == turns:
            assert self.cluster.now_s < began_s + RECOVERY_S, problem
            self.advance(0.1)
            roles = [(each.election.token, each.group.is_member) for each in self.live]
            if found := self.unsettled() or (roles != last and "roles keep changing"):
                steady_s, problem = self.cluster.now_s, found
            elif self.cluster.now_s > steady_s + 1.1 * LEASE_S:
                problem = "the lock is stuck"
            last = roles

    def check_fencing(self):
        for command in self.writes[::-1]:
            self.cluster.execute(1, *command)
        logs = []
        for resource in ("lock", "election"):
            ranks = list(map(int, self.cluster.execute(1, "LRANGE", f"{{{resource}}}.ranks", 0, -1)))
            assert ranks, f"no write under the {resource} was accepted"
            assert ranks == sorted(ranks), f"an older holder of the {resource} was accepted: {ranks}"
            logs.append(ranks)
        return logs


class BackendRun(Run):
    """The leases are in an external backend. A process starts while that restarts, and callbacks fail."""

    PREFIX = "far:"

    def new_cluster(self, seed):
        cluster = super().new_cluster(seed)
        cluster.create_keyspace("far", "engine", options={"url": URL})
        return cluster

    def draw_faults(self):
        return self.rng.sample(["restart_backend", self.rng.choice(FAULTS)], 2)

    def draw_callback_failure(self):
        return self.counts["election"] < 6 and self.rng.random() < 0.5

    def restart_backend(self, seconds):
        self.cluster._cluster.backend_link._restart(round(seconds * SECOND_NS))
        self.processes.append(Process(self, self.rng.choice(NODES), "newcomer"))
        self.advance(seconds)
