"""Every command with an absolute time, on every path, after clocks that were a day ahead have been corrected.

The commands are derived from their syntax in the command table, so a new one is covered too.
"""

from itertools import product

import pytest
from tests.support.backend_cluster import ENGINE
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_client import OK, Client
from tests.support.old_entries import log_in_format
from tests.support.queue_cluster import GATEWAY, Queues

from comity.node.control.migration.worker import MigrationWorker
from comity.node.dispatch import clock_votes
from comity.node.groups.local import LogReplicaBase
from comity.node.host import Host
from comity.node.runtime.messages.core import KIND_CORE, KIND_FORWARD, KIND_SYSTEM_CLOCK_REPLY
from comity.node.txn.lua import runner
from comity.store.command_table import INTERNAL, TABLE
from comity.store.commands.absolute_times import LOG_TIME_AHEAD, max_untimed_args
from comity.store.commands.two_phase import PREPARE
from comity.store.engines.memory import MemoryEngine
from comity.store.introspection.syntax import parse
from comity.store.machine import passed_times
from comity.store.machine.state_machine import StateMachine
from comity.store.old_formats import WITH_PASSED_TIMES
from comity.store.payloads.batches import encode_batch, encode_proposal

pytestmark = pytest.mark.slow

DAY_MS, ASKED_MS = 86_400_000, 600_000
REMEDY = "comity fix-clock"
SCRIPT = "redis.call('INCR', KEYS[2]); return redis.pcall(unpack(ARGV))"
WORDS = {"numkeys": 1, "numfields": 1, "min-idle-time": 0, "id": "1-1", "value": 1}


def has_time(argument):
    return argument.kind == "unix-time" or argument.token == "ABSTTL" or any(map(has_time, argument.parts))


def expand(arguments):
    """Return the shortest lists of tokens and arguments that have a time, one for each alternative."""
    choices = []
    for each in arguments:
        if each.kind == "oneof":
            parts = [part for part in each.parts if has_time(part)] or each.parts[:1]
            forms = [form for part in parts for form in expand([part])]
        else:
            forms = expand(each.parts) if each.parts else [[each]]
            forms = [[]] if each.kind == "pure-token" else forms
            forms = [[each.token, *form] if each.token else form for form in forms]
        if has_time(each) or "optional" not in each.flags:
            choices.append(forms)
    return [[word for form in chosen for word in form] for chosen in product(*choices)]


FORMS = [
    [name.decode(), *form]
    for name, command in TABLE.items()
    if "write" in command.flags and "internal" not in command.flags
    if any(map(has_time, parse(command.syntax)))
    for form in expand(parse(command.syntax))
]


class Site(Queues):
    """A keyspace whose keys were written while all clocks were ahead by `error_ms`."""

    def __init__(self, monkeypatch, shards=3, replication="raft", error_ms=DAY_MS):
        self.error_ms, self.own_error_ms, set_time = 0, {}, Host.set_time

        def set_wrong_time(host, ns, ms, *fast):
            set_time(host, ns, ms + self.own_error_ms.get(host.context.node, self.error_ms), *fast)

        monkeypatch.setattr(Host, "set_time", set_wrong_time)
        super().__init__(shards, replication)
        self.clients = {node: Client(self, node) for node in self.hosts}
        self.requests = 0
        self.admin("SET string 1")
        self.dump = self.admin("DUMP string")
        self.set_clocks(error_ms)
        self.reset()
        self.set_clocks(0)

    def set_clocks(self, error_ms):
        self.error_ms = error_ms
        for node in self.hosts:
            self.turn(node)
        self.run(50)

    def reset(self):
        self.write("SET q:{{a}}s 1;HSET q:{{a}}h field 1;DEL q:{{a}}r;SET {a} 0;SET {b} 0;SET {c} 0")
        self.write("XGROUP CREATE q:{{a}}x group 0 MKSTREAM;XADD q:{{a}}x 1-1 a b")
        self.write("XREADGROUP GROUP group first STREAMS q:{{a}}x >")

    def command(self, form, at_ms):
        """Return the words of a form, on a key of the right type, and that key."""
        key = "q:{a}" + {"H": "h", "X": "x", "R": "r"}.get(form[0][0], "s")
        values = WORDS | {"key": key, "serialized-value": self.dump, "unix-time-seconds": at_ms // 1000}
        values |= {"ttl": at_ms, "unix-time-milliseconds": at_ms}
        return [each if isinstance(each, str) else values.get(each.name, each.name) for each in form], key

    def counter(self, is_near):
        """Return a key in the shard of the commands' keys, or in another."""
        return next(key for key in self.keys.values() if (self.group(key) is self.group("q:{a}")) == is_near)

    def paths(self, words, key):
        """Yield the name and the pipeline of each way to send a command. Some also increment a counter."""
        self.requests += 1
        yield "plain", [words]
        yield "once", [["CLIENT", "ONCE", f"plain{self.requests}", 1, *words]]
        yield "level", [["COMITY.AT", "linearizable", *words]]
        yield "uniform pipeline", [words] * 5
        yield "mixed pipeline", [f"PERSIST {key}x", words, f"EXISTS {self.counter(False)}"]
        yield "pipeline in one shard", [f"PERSIST {key}x", words, f"PERSIST {key}x"]
        for place, other in ("one shard", self.counter(True)), ("two shards", self.counter(False)):
            queued, script = ["MULTI", f"INCR {other}", words], ["EVAL", SCRIPT, 2, key, other, *words]
            yield f"MULTI in {place}", [*queued, "EXEC"]
            yield (
                f"MULTI once in {place}",
                [*queued, ["CLIENT", "ONCE", f"{place}{self.requests}", 1, "EXEC"]],
            )
            yield f"script in {place}", [script]
            yield f"MULTI with a script in {place}", [*queued, ["EVAL", "return 1", 1, key], "EXEC"]
            yield f"combined pipeline in {place}", [*queued, "EXEC"] * 5

    def nodes(self):
        """Return the leader of the commands' shard, a follower, and the node without a replica."""
        leader = self.group("q:{a}").leader
        return {"leader": leader, "follower": leader % 3 + 1, "gateway": GATEWAY}

    def state(self):
        reads = "GET q:{{a}}s;PEXPIRETIME q:{{a}}s;HGETALL q:{{a}}h;HPEXPIRETIME q:{{a}}h FIELDS 1 field"
        return self.write(reads + ";EXISTS q:{{a}}r;XPENDING q:{{a}}x group;MGET {a} {b} {c}")


def check_rejections(site, role, forms=FORMS):
    client, before = site.clients[site.nodes()[role]], site.state()
    for form in forms:
        words, key = site.command(form, site.wall_ms + ASKED_MS)
        for path, pipeline in site.paths(words, key):
            if form[0] == "XCLAIM" and "script" in path and (role == "gateway" or "two" in path):
                continue  # It runs on fetched keys at the corrected time, and sets no expiry time.
            applied = site.applied()
            replies = client.pipeline(*pipeline, within_ms=200)  # An unchecked script retries all that time.
            rejected = [each for each in replies if isinstance(each, str) and REMEDY in each]
            assert len(rejected) == max(1, pipeline.count(words)), (
                f"{words} is not rejected: {path}, {replies}"
            )
            if path in ("plain", "once", "level", "uniform pipeline", "MULTI in one shard"):
                assert site.applied() == applied, f"{words} is logged: {path}"
            if "two" in path:
                site.run(50)  # The other shard learns the outcome.
        assert site.state() == before, f"{words} has changed the data"


def test_table_yields_the_known_commands():
    known = {"SET", "GETEX", "MSETEX", "INCREX", "HGETEX", "HSETEX", "RESTORE", "COMITY.RESTORE", "XCLAIM"}
    assert {form[0] for form in FORMS} >= known | {"EXPIREAT", "PEXPIREAT", "HEXPIREAT", "HPEXPIREAT"}


@pytest.mark.soak_after_first
@pytest.mark.parametrize("role", ["leader", "follower", "gateway"])
def test_time_that_the_log_has_passed_is_rejected_and_changes_nothing(monkeypatch, role):
    check_rejections(Site(monkeypatch), role)


def send_through_stale_replica(site, pipelines, restarts=False):
    """Send each pipeline to a follower that has missed all entries from the time when the clocks were ahead.
    Return the state before, and the replies to each.
    """
    node, number = site.nodes()["follower"], site.group("q:{a}").number
    site.admin = site.clients[site.nodes()["leader"]]
    site.withholds = lambda _, peer, group, kind, *__: (peer, group, kind) == (node, number, KIND_CORE)
    site.set_clocks(DAY_MS)
    site.write("SET q:{{a}}t 1")
    site.set_clocks(0)
    if restarts:
        site.kill(node)
        site.start(node)
        site.run(1000)
    before, clients = site.state(), [Client(site, node) for _ in pipelines]
    for client, pipeline in zip(clients, pipelines, strict=True):
        client.send(*pipeline)
    site.run(10)
    assert not site.hosts[node].router.replicas[number].clock_lead_ms()
    site.release()
    return before, [client.receive(len(each)) for client, each in zip(clients, pipelines, strict=True)]


def check_stale_replica(site, forms, restarts=False):
    sent = [each for form in forms for each in site.paths(*site.command(form, site.wall_ms + ASKED_MS))]
    before, replies = send_through_stale_replica(site, [pipeline for _, pipeline in sent], restarts)
    for (path, pipeline), received in zip(sent, replies, strict=True):
        assert REMEDY in str(received), f"{pipeline} is not rejected: {path}, {received}"
    assert site.state() == before


@pytest.mark.parametrize("restarts", [False, True], ids=["cut-off", "restarted"])
def test_replica_that_has_missed_the_wrong_time_changes_nothing(monkeypatch, restarts):
    forms = [form for form in FORMS if form[0] != "XCLAIM"]
    check_stale_replica(Site(monkeypatch, error_ms=0), forms[restarts::2], restarts)


def test_entry_of_format_14_is_applied_as_released(monkeypatch):
    site = Site(monkeypatch, error_ms=0)
    log_in_format(monkeypatch, 14)
    pipeline = [f"PEXPIREAT q:{{a}}s {site.wall_ms + ASKED_MS}", "EXISTS q:{a}s"]
    assert send_through_stale_replica(site, [pipeline])[1] == [[1, 0]]


def test_malformed_command_in_the_log_stops_no_replica():
    machine = StateMachine(1, MemoryEngine())
    names = [name for name in (*TABLE, *INTERNAL) if not max_untimed_args(name, 1)]
    commands = [[name, *[word] * count] for name in names for word in (b"1", b"\x90") for count in range(6)]
    machine.apply(1, 1, encode_proposal(2 * DAY_MS, []))
    (answer,) = machine.apply(2, 1, encode_proposal(DAY_MS, [encode_batch(1, 1, 1, 0, 2, commands)]))
    assert len(answer.replies) == len(commands)


def test_rejection_in_the_log_is_no_change_for_those_who_watch(monkeypatch):
    site = Site(monkeypatch, error_ms=0)
    assert site.admin("CONFIG SET notify-keyspace-events KEA") == OK
    assert site.admin("CONFIG SET q:comity-changes yes") == OK
    site.run(1000)
    check_stale_replica(site, FORMS[:1])
    assert not any(log.machine.command_exception_count for log in site.hosts[1].router.log_replicas())


def test_signed_request_is_rejected():
    cluster = ByzantineCluster(charter_format=WITH_PASSED_TIMES)
    cluster.run(1000)
    for step_ms in DAY_MS, -DAY_MS:
        cluster.wall_ms += step_ms
        for node in cluster.hosts:
            cluster.turn(node)
        cluster.run(1000)
        assert cluster.order("SET vault:k 1") == b"+OK\r\n"
    replies = cluster.order(f"PEXPIREAT vault:k {cluster.wall_ms + ASKED_MS}", "EXISTS vault:k")
    assert replies == LOG_TIME_AHEAD + b":1\r\n"


def test_script_at_a_replica_that_has_missed_the_wrong_time_keeps_its_relative_ttl(monkeypatch):
    site = Site(monkeypatch, error_ms=0)
    script = ["EVAL", SCRIPT, 2, "q:{a}s", "q:{a}n", "PEXPIRE", "q:{a}s", ASKED_MS]
    assert send_through_stale_replica(site, [[script]])[1] == [[1]]
    assert site.write("TTL q:{{a}}s;GET q:{{a}}n") == [ASKED_MS // 1000, b"1"]


def test_write_that_was_on_its_way_during_the_correction_is_rejected(monkeypatch):
    site = Site(monkeypatch)
    client, before = site.clients[site.nodes()["follower"]], site.state()
    site.set_clocks(DAY_MS)
    site.withholds = lambda _, peer, group, kind, *__: kind == KIND_FORWARD
    client.send(f"PEXPIREAT q:{{a}}s {site.wall_ms + ASKED_MS}")
    site.set_clocks(0)
    site.release()
    assert REMEDY in str(client.receive())
    assert site.state() == before


@pytest.mark.soak_combinations
@pytest.mark.parametrize("change", ["SHARDS 2", "REPLICATION chain"])
@pytest.mark.parametrize("write", ["SET q:k 1 PX 600000", "HSETEX q:k PX 600000 FIELDS 1 f 1"])
@pytest.mark.parametrize("is_stored", [False, True], ids=["commands", "records"])
def test_migration_into_a_log_that_is_ahead_keeps_keys_with_a_ttl(monkeypatch, change, write, is_stored):
    site = Site(monkeypatch, 1, error_ms=0)
    source = site.group("q:k")
    with monkeypatch.context() as paused:
        paused.setattr(MigrationWorker, "_poll_send_window", lambda _: False)
        site.set_clocks(DAY_MS)
        assert site.admin(f"KEYSPACE ALTER q {change}") == OK
        site.run(1000)
        site.set_clocks(0)
        assert not source.clock_lead_ms()
        assert any(log.clock_lead_ms() for log in site.hosts[1].router.replicas.values() if log.number)
        site.admin(write)
        if is_stored:
            for node in (1, 2, 3):
                machine = site.hosts[node].router.replicas[source.number].machine
                (job := machine.begin_flush()).run()
                machine.end_flush(job)
    for _ in range(100):
        if site.group("q:k").number == source.number:
            site.run(100)
    assert site.group("q:k").number != source.number
    assert site.admin("GET q:k" if write.startswith("SET") else "HGET q:k f") == b"1"


@pytest.mark.parametrize(("role", "restarts"), [("leader", False), ("follower", True), ("gateway", False)])
def test_node_whose_own_clock_is_behind_accepts_a_past_time(monkeypatch, role, restarts):
    site = Site(monkeypatch, error_ms=0)
    node = site.nodes()[role]
    site.own_error_ms[node] = -DAY_MS
    if restarts:
        site.withholds = lambda _, peer, group, kind, *__: (peer, kind) == (node, KIND_SYSTEM_CLOCK_REPLY)
        site.kill(node)
        site.start(node)
        site.run(500)
        assert site.hosts[node].router.replicas[site.group("q:{a}").number].clock_lead_ms()
    paths = dict(site.paths(*site.command(FORMS[0], site.wall_ms - ASKED_MS)))
    paths["relative"] = [f"MSETEX 2 q:{{a}}n 2 {site.counter(False)}n 2 EX 600"]
    clients = {path: Client(site, node) for path in paths}
    for path, pipeline in paths.items():
        clients[path].send(*pipeline)
    site.run(20)
    site.release()
    for path, pipeline in paths.items():
        replies = clients[path].receive(len(pipeline))
        assert len(replies) == len(pipeline)
        assert not any(isinstance(each, str) for each in replies), (path, replies)
    assert site.admin("TTL q:{a}n") == 600


@pytest.mark.ci_cases("gateway")
@pytest.mark.parametrize("role", ["leader", "follower", "gateway"])
def test_relative_ttl_in_a_script_of_one_shard_is_kept(monkeypatch, role):
    site = Site(monkeypatch)
    client = site.clients[site.nodes()[role]]
    for text in "SET q:{a}s 1 EX 600", "EXPIRE q:{a}s 600", "GETEX q:{a}s PX 600000", "SETEX q:{a}s 600 1":
        site.admin("PERSIST q:{a}s")
        assert not isinstance(client(["EVAL", SCRIPT, 2, "q:{a}s", "q:{a}n", *text.split()]), str), text
        assert client("TTL q:{a}s") == 600


@pytest.mark.ci_cases("primary-backup")
@pytest.mark.parametrize("replication", ["chain", "primary-backup"])
def test_other_modes_with_a_log_reject_it_too(monkeypatch, replication):
    check_rejections(Site(monkeypatch, replication=replication), "gateway", FORMS[:1])


@pytest.mark.parametrize(
    ("error_ms", "in_ms"), [(DAY_MS, -1000), (DAY_MS, 2 * DAY_MS), (4000, 2000), (0, ASKED_MS)]
)
def test_other_times_and_ordinary_skew_are_accepted(monkeypatch, error_ms, in_ms):
    site = Site(monkeypatch, error_ms=error_ms)
    for position, form in enumerate(FORMS):
        paths = list(site.paths(*site.command(form, site.wall_ms + in_ms)))
        for path, pipeline in paths[position % 4 :: 4]:
            replies = site.clients[position % 3 + 2].pipeline(*pipeline)
            assert len(replies) == len(pipeline)
            assert REMEDY not in str(replies), path


def test_same_commands_get_their_lifetime_after_the_reset(monkeypatch):
    site = Site(monkeypatch)
    assert sum(client("COMITY.RESETCLOCK") for client in site.clients.values()) >= 3
    for client in site.clients.values():
        assert client(f"PEXPIREAT q:{{a}}s {site.wall_ms + ASKED_MS}") == 1
        assert client("TTL q:{a}s") == ASKED_MS // 1000


def test_words_that_only_look_like_a_time_option_are_accepted(monkeypatch):
    site = Site(monkeypatch)
    at_ms = site.wall_ms + ASKED_MS
    for text in (
        f"SET PXAT {at_ms} EX 100",
        f"SET q:{{a}}s PXAT PX {at_ms}",
        f"MSETEX 1 q:{{a}}s PXAT PX {at_ms}",
        f"HSETEX q:{{a}}h EX 100 FIELDS 1 PXAT {at_ms}",
        f"HGETEX q:{{a}}h FIELDS 2 PXAT {at_ms}",
        f"XCLAIM q:{{a}}x group TIME {at_ms} 1-1",
    ):
        assert not isinstance(site.admin(text), str), text
    for text in (
        "SET q:{a}s 1 PXAT",
        "EXPIREAT q:{a}s soon",
        "MSETEX 9 q:{a}s 1",
        "RESTORE q:{a}r 1 x ABSTTL",
    ):
        assert site.admin(text).startswith("ERR"), text


def test_transaction_that_was_queued_before_the_correction_is_rejected(monkeypatch):
    site = Site(monkeypatch)
    site.set_clocks(DAY_MS)
    site.admin.pipeline("MULTI", "DEL q:{a}h", f"PEXPIREAT q:{{a}}s {site.wall_ms + ASKED_MS}")
    site.set_clocks(0)
    assert REMEDY in site.admin("EXEC")
    assert site.admin("EXISTS q:{a}h q:{a}s") == 2


@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("node", [1, GATEWAY])
def test_times_inside_values_are_rejected(monkeypatch, node):
    site = Site(monkeypatch)
    client, fields = site.clients[node], [word for at in range(2000) for word in (at, "x" * 30)]
    client(["HSET", "q:{a}large", *fields])
    client.pipeline("HSETEX hash PX 600000 FIELDS 1 f v", "SET string 1 PX 600000")
    dump, before = client("DUMP hash"), site.state()
    relative = "return redis.call(unpack(ARGV))"
    for command in (
        ["RESTORE", "q:{a}r", 0, dump],
        ["COMITY.RESTORE", "DUMPS", "q:{a}r", 0, dump],
        "COPY hash q:{a}r",
        "COPY string q:{a}r",
        f"MSETEX 2 q:{{a}}s 2 {site.counter(False)} 2 EX 600",
        ["EVAL", relative, 2, "string", "q:{a}large", "HEXPIRE", "q:{a}large", 600, "FIELDS", 1, 7],
        ["EVAL", relative, 2, "string", "q:{a}large", "EXPIRE", "q:{a}large", 600],
    ):
        assert REMEDY in str(client(command)), command
    assert (site.state(), client("HLEN q:{a}large")) == (before, 2000)


@pytest.mark.ci_cases("paxos", "engine URL simulated://engine")
@pytest.mark.parametrize("replication", ["paxos", "quorum", "gossip", ENGINE.removeprefix("REPLICATION ")])
def test_mode_without_a_log_keeps_a_key_that_was_written_in_the_future(monkeypatch, replication):
    site = Site(monkeypatch, 1, replication)
    stored = site.write("EXISTS q:{{a}}s;EXISTS q:{{a}}h")
    assert stored == [1, replication != "quorum"]
    for form, node in product(FORMS, (1, GATEWAY)):
        words, key = site.command(form, site.wall_ms + ASKED_MS)
        pipelines = [[words], ["MULTI", words, "EXEC"], [["EVAL", SCRIPT, 2, key, "q:a", *words]]]
        for pipeline in pipelines if "engine" in replication else pipelines[:1]:
            reply = site.clients[node].pipeline(*pipeline)[-1]
            assert site.write("EXISTS q:{{a}}s;EXISTS q:{{a}}h") == stored, (pipeline, reply)
    assert site.admin("DEL q:{a}s") == 1
    assert site.admin(f"SET q:{{a}}s 2 PXAT {site.wall_ms + ASKED_MS}") == OK
    assert site.admin("TTL q:{a}s") == ASKED_MS // 1000


@pytest.mark.parametrize(
    "replacement",
    [
        (LogReplicaBase, "clock_lead_ms", lambda _: 0),
        (runner, "_call_unless_time_has_passed", lambda call, overlay, group, words: call(words)),
        (clock_votes, "_is_unvoted", lambda *_: False),
    ],
    ids=["no-guard", "scripts-unchecked", "prepares-unchecked"],
)
def test_mutant_of_the_guard_is_caught(monkeypatch, replacement):
    monkeypatch.setattr(*replacement)
    site = Site(monkeypatch)
    log_in_format(monkeypatch, 14)  # Such an entry does not check its times, so only the nodes do.
    with pytest.raises(AssertionError, match="is not rejected"):
        check_rejections(site, "follower", FORMS[:1])


@pytest.mark.parametrize("spares_prepares", [False, True])
def test_mutant_of_the_check_in_the_log_is_caught(monkeypatch, spares_prepares):
    checked = passed_times._checked
    monkeypatch.setattr(
        passed_times,
        "_checked",
        lambda args, *times: args if (args[0] == PREPARE) == spares_prepares else checked(args, *times),
    )
    with pytest.raises(AssertionError, match="is not rejected"):
        check_stale_replica(Site(monkeypatch, error_ms=0), FORMS[:1])
