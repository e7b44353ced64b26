"""A node's links pause with every form of transaction at every step, while the cluster changes."""

from typing import NamedTuple

import pytest
from tests.support.backend_cluster import ENGINE
from tests.support.delayed_cluster import DelayedCluster
from tests.support.memory_client import OK, Client, started
from tests.unit.node.txn.forms import distant_tags, multi, prepare, script

from comity.node.txn.execute import on_view
from comity.node.txn.route import watch
from comity.replica import TransferLeadership

pytestmark = pytest.mark.slow

STEPS = 3
BEFORE, SWAPPED = 10, 20
"""The first value of each counter in the databases 1 and 2."""


class Pausing(DelayedCluster):
    """The frames and backend calls of the `distant` nodes move only in `step`."""

    one_way_ms = 10**9
    calls = ()

    def call_backend(self, node, call):
        if node in self.distant:
            self.calls += ((node, call),)
        else:
            super().call_backend(node, call)

    def step(self):
        calls, self.calls = self.calls, ()
        for node, call in calls:
            super().call_backend(node, call)
            self.turn(node)
        for _ in range(2):
            for _ in range(len(self.in_transit)):
                self.deliver_frame(*self.in_transit.popleft()[1:])

    def resume(self):
        while self.in_transit or self.calls:
            self.step()
        self.distant = ()


def start(layout):
    """Return a client of database 1 at the node that leads every group, and another node."""
    cluster = started(3, Pausing)
    admin = Client(cluster, cluster.elect())
    create = f"KEYSPACE CREATE :db1 {layout.format(admin.node)}"
    prepare(admin, "CONFIG SET comity-balance no", create, "KEYSPACE CREATE :db2", "SELECT 1")
    for group in cluster.hosts[admin.node].router.replicas.values():
        if group.has_log and (leader := group.leader) != admin.node:
            cluster.hosts[leader].administer(group.name, TransferLeadership(admin.node), lambda _: None)
            cluster.turn(leader)
    cluster.run(50)
    return admin, admin.node % 3 + 1


def migrate(admin):
    router = admin.cluster.hosts[admin.node].router
    before = router.tables[1].route_key(key := distant_tags(admin, 1)[0].encode())
    assert admin(f"KEYSPACE ALTER :db1 {'REPLICATION raft' if before.is_external else 'SHARDS 4'}") == OK
    for _ in range(200):
        admin.cluster.run(20)
        if not router.still_owns(before.number, key):
            return
    raise AssertionError("the keys have not moved")


def swap(admin):
    assert admin("SWAPDB 1 2") == OK


def time_out(admin):
    admin.cluster.run(7000)


FORMS = {
    "MGET": lambda a, b: [f"MGET {a} {b}"],
    "reads": lambda a, b: multi(f"GET {a}", f"GET {b}"),
    "reads on a view": lambda a, b: multi(*[f"GET {a}"] * 4),
    "reading script": lambda a, b: [script(f"GET {a}", f"GET {b}")],
    "writes": lambda a, b: multi(f"INCR {a}", f"INCR {b}"),
    "script": lambda a, b: [script(f"INCR {a}", f"INCR {b}")],
    "undeclared key": lambda a, b: [script(f"INCR {a}", f"INCR {b}", keys=[a])],
    "watch in parts": lambda a, b: [f"WATCH {a} {b} {a}x", *multi(f"INCR {a}", f"INCR {b}")],
    "watched script": lambda a, b: [f"WATCH {a}x", *multi(script(f"INCR {a}", f"INCR {b}"))],
}


class Case(NamedTuple):
    client: Client
    keys: list[str]
    commands: list
    databases: set[int]
    """The first values of the databases in which it may run."""


def case_of_each_form(cluster, node, tags, name, databases):
    """Return a case for each form, with two counters of its own."""
    cases = []
    for number, form in enumerate(FORMS.values()):
        keys = [f"{tag}{name}.{number}.{side}" for side, tag in enumerate(tags)]
        cases.append(Case(Client(cluster, node, 1), keys, form(*keys), databases))
    return cases


def set_counters(admin, cases, value):
    commands = [f"SET {key} {value}" for case in cases for key in case.keys]
    assert admin.pipeline(*commands) == [OK] * len(commands)


def possible_counters(case, reply, may_fail):
    """Return the counters of both databases that agree with a reply."""
    added, untouched = "INCR" in str(case.commands), [BEFORE] * 2 + [SWAPPED] * 2
    after = {
        first + added: [value + added * (value == first) for value in untouched] for first in case.databases
    }
    if reply is None:
        return [untouched] if "WATCH" in case.commands[0] else []
    if isinstance(reply, str):
        assert may_fail, (case.commands, reply)
        return [untouched, *after.values()] if reply.startswith("INDETERMINATE") else [untouched]
    values = set(map(int, reply[0] if len(reply) == 1 else reply))
    return [counters for value, counters in after.items() if values == {value}]


LAYOUTS = ["REPLICAS 3", "SHARDS 2", "SHARDS 2 REPLICAS 1 NODES {}"]


@pytest.mark.parametrize(
    ("layout", "event"),
    [*[(layout, event) for event in (swap, migrate, time_out) for layout in LAYOUTS], (ENGINE, migrate)],
)
def test_each_reply_agrees_with_the_data(monkeypatch, layout, event):
    monkeypatch.setattr(on_view, "MIN_COMMANDS", 4)
    monkeypatch.setattr(on_view, "COMMANDS_PER_PART", 2)
    monkeypatch.setattr(watch, "MAX_KEYS_AT_ONCE", 2)
    monkeypatch.setattr(watch, "KEYS_PER_PART", 2)
    admin, node = start(layout)
    cluster, tags = admin.cluster, distant_tags(admin, 1)
    other, last = Client(cluster, admin.node, 2), SWAPPED if event is swap else BEFORE
    waves = [case_of_each_form(cluster, node, tags, step, {BEFORE, last}) for step in range(STEPS)]
    late = case_of_each_form(cluster, node, tags, "late", {last})
    cases = [case for wave in (*waves, late) for case in wave]
    set_counters(other, cases, SWAPPED)
    cluster.distant = {node}
    for wave in waves:
        cluster.step()
        set_counters(admin, wave, BEFORE)  # The node has not heard of these yet.
        for case in wave:
            case.client.send(*case.commands)
    set_counters(admin, late, BEFORE)
    event(admin)
    for case in late:
        case.client.send(*case.commands)
    cluster.resume()
    replies = [case.client.receive(len(case.commands)) for case in cases]
    reads = [f"MGET {' '.join(case.keys)}" for case in cases]
    stored = [client.pipeline(*reads) for client in ((other, admin) if event is swap else (admin, other))]
    for case, found, first, second in zip(cases, replies, *stored, strict=True):
        assert len(found) == len(case.commands), case.commands
        possible = possible_counters(case, found[-1], may_fail=event is time_out)
        assert [*map(int, first + second)] in possible, (case.commands, found)


@pytest.mark.ci_cases("SHARDS 2")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_form_fails_at_its_deadline(monkeypatch, layout):
    monkeypatch.setattr(on_view, "MIN_COMMANDS", 4)
    monkeypatch.setattr(watch, "MAX_KEYS_AT_ONCE", 2)
    admin, node = start(layout)
    tags = distant_tags(admin, 1)
    cases = [case for _ in range(2) for case in case_of_each_form(admin.cluster, node, tags, "k", set())]
    admin.cluster.distant = {node}
    for case in cases:
        case.client.send(*case.commands)
    admin.cluster.run(11_000)  # After a view has timed out, the usual path has a deadline of its own.
    for case in cases:
        replies = case.client.receive(within_ms=2)
        assert len(replies) == len(case.commands), case.commands
        assert replies[-1].startswith(("CLUSTERDOWN", "TRYAGAIN", "INDETERMINATE", "EXECABORT"))


@pytest.mark.soak_combinations
@pytest.mark.parametrize("event", [swap, migrate])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_changed_watch_aborts_although_the_new_group_has_the_watched_version(monkeypatch, layout, event):
    monkeypatch.setattr(on_view, "MIN_COMMANDS", 4)
    admin, node = start(layout)
    cluster, (a, b) = admin.cluster, distant_tags(admin, 1)
    prepare(admin, "SELECT 2", *[f"INCR {a}"] * 4, "SELECT 1")
    bodies = [[script(f"INCR {a}n", f"INCR {b}n")], [f"INCR {a}n", f"INCR {b}n"], [f"GET {a}"] * 4]
    early, late = [], []
    for key in (f"{a}brief", *[a] * 6):  # Versions are log indexes, and each group counts from 1.
        for body in bodies:
            for watchers in (early, late):
                watchers.append(Client(cluster, node, 1))
                watchers[-1].pipeline(f"WATCH {key}", "MULTI", *body)
        prepare(admin, f"INCR {key}")
    prepare(admin, f"DEL {a}brief")
    cluster.distant = {node}
    for client in early:
        client.send("EXEC")
    event(admin)
    cluster.resume()
    assert [client.receive() for client in early] == [[None]] * len(early)
    assert [client("EXEC") for client in late] == [None] * len(late)
