"""A command leaves the same statistics on every path that it can take, and its time includes execution."""

from collections import Counter
from typing import NamedTuple

import pytest
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_cluster import Cluster, encode
from tests.support.replies import INCOMPLETE, ReplyParser
from tests.support.slow_coordinator import delay

from comity.node.txn.lua import long_scripts

pytestmark = pytest.mark.slow

NODE, EXECUTION_NS = 1, 50_000
"""Whatever the node does, its clock is this far past the start of the turn afterwards."""


class Step(NamedTuple):
    """Commands, in which `@` stands for a client's key prefix, and what they count apart from calls."""

    commands: str
    hits: int = 0
    misses: int = 0
    failed: str = ""
    logged: str = ""
    """The commands that are timed, as the slow log shows them, if they differ from those sent."""


BASIC = (
    Step("SET @a text"),
    Step("GET @a", hits=1),
    Step("GET @none", misses=1),
    Step("EXISTS @a", hits=1),
    Step("SET @b 1; EXISTS @b", hits=1),
    Step("SET @b 1; GET @b; SET @c 2; EXISTS @c; GET @none", hits=2, misses=1),
    Step("SET @a 1 NOSUCH", failed="set"),
    Step("PING; ECHO hello"),
    Step("SELECT none", failed="select"),
    Step("HELLO 2 AUTH default secret", logged="HELLO" + " (redacted)" * 4),
)
ATOMIC = (
    Step("MGET @a @b @c @none", hits=3, misses=1),
    Step("LLEN @a", failed="llen"),
    Step("MSET @b 1 @c 2 @d 3 @e 4"),
    Step("RENAME @d @e; DEL @b @c @e"),
    Step("EVAL return(1) 0"),
    Step("EVAL return(redis.call('INCR',KEYS[1])) 1 @n; EVAL return(redis.call('INCR',KEYS[1])) 1 @n"),
    Step("EVAL return(redis.call('DEL',unpack(KEYS))) 3 @b @c @n"),
    Step("MULTI; SET @a text; GET @a; EXEC", hits=1, logged="EXEC"),
    Step("MULTI; SET @b 1; SET @c 1; INCR @a; EXEC", failed="incr", logged="EXEC"),
    Step("MULTI; EXEC; MULTI; DISCARD", logged="EXEC; DISCARD"),
    Step("WATCH @a @b; UNWATCH"),
    Step(
        "INCR @n; MULTI; GET @n; EXEC; PUBLISH news 1; DECR @n; PUBLISH news 2; DEL @n",
        hits=1,
        logged="INCR @n; EXEC; PUBLISH news 1; DECR @n; PUBLISH news 2; DEL @n",
    ),
    Step("RPUSH @list 1; BLPOP @list @l2 @l3 @l4 0"),
    Step("BLPOP @list 0.1"),
    Step("DBSIZE; WAIT 0 0"),
)
LAST = Step("QUIT")


class Path(NamedTuple):
    keyspace: str = "NODES 1,2,3"
    level: str = ""
    steps: tuple = BASIC + ATOMIC
    fast_path: bool = True


PATHS = {
    "raft": Path(),
    "turns": Path(fast_path=False),
    "session": Path(level="session"),
    "eventual": Path(level="eventual"),
    "shards": Path("SHARDS 3"),
    "eventual shards": Path("SHARDS 3", "eventual"),
    "gateway": Path("NODES 2"),
    "gateway to shards": Path("NODES 2 SHARDS 3"),
    "chain": Path("REPLICATION chain"),
    "primary-backup": Path("REPLICATION primary-backup"),
    "engine": Path("REPLICATION engine URL simulated://engine"),
    **{mode: Path(f"REPLICATION {mode}", steps=BASIC) for mode in ("quorum", "gossip")},
    "byzantine": Path("", steps=BASIC),
}
ARRIVALS = {
    "alone": (1, False, False),
    "together": (3, False, False),
    "pipelined": (2, True, False),
    "monitored": (1, True, True),
}
"""The number of clients, whether they pipeline, and whether a MONITOR turns the shortcuts of dispatch off."""


class Timed(Cluster):
    def __init__(self, path=PATHS["raft"], **options):
        super().__init__(fast_path=path.fast_path, **options)
        self.run(1000)
        self.host, self.admin = self.hosts[NODE], self.connect(NODE)
        if path.keyspace:
            assert self.ask(f"KEYSPACE CREATE vault {path.keyspace}") == b"OK"
        assert self.ask(f"CONFIG SET slowlog-log-slower-than {EXECUTION_NS // 1000}") == b"OK"
        assert self.ask("CONFIG SET comity-trace-one-in 0") == b"OK"
        self.run(1200)
        self.host.context.timeout_extension.read_clock_ns = lambda: self.now_ns + EXECUTION_NS

    def exchange(self, commands):
        """Send each client's commands in one turn, and return the last reply."""
        self.host.set_time(self.now_ns, self.wall_ms)
        if len(commands) == 1:
            ((client, own),) = commands.items()
            self.send(NODE, client, *own)
        else:
            self.host.client_input.on_chunks(
                {each: b"".join(map(encode, own)) for each, own in commands.items()}
            )
            self.turn(NODE)
        deadline_ms = self.wall_ms + 5000
        for client, own in commands.items():
            reader = ReplyParser()
            for _ in own:
                while (reply := reader.take()) is INCOMPLETE:
                    assert self.wall_ms < deadline_ms, own
                    if (NODE, client) not in self.replies:
                        self.run(2)
                    reader.feed(self.received(NODE, client))
        return reply

    def ask(self, text):
        return self.exchange({self.admin: commands_of(text)})

    def figures(self):
        metrics = self.host.metrics
        found = Counter(hits=metrics.keyspace_hits, misses=metrics.keyspace_misses)
        found["errors"] = sum(metrics.errors.values())
        for info in self.host.clients.command_index.by_name.values():
            if info.calls or info.rejected:
                found["calls", info.name] = info.calls
                found["failed", info.name] = info.failed
        found.update({("timed", name): each.count for name, each in metrics.latency.items()})
        return found


class TimedByzantine(Timed, ByzantineCluster):
    """Its keyspace comes from a charter."""


def commands_of(text, client=0):
    return [each.split() for each in text.replace("@", f"vault:{client}").split("; ")]


def expected_figures(step, clients):
    found = Counter()
    for client in clients:
        found.update(hits=step.hits, misses=step.misses)
        found.update(["errors", ("failed", step.failed)] if step.failed else [])
        found.update(("calls", name.lower()) for name, *_ in commands_of(step.commands))
        for words in commands_of(step.logged or step.commands, client):
            found.update([("timed", words[0].lower()), ("logged", " ".join(words))])
    return found


@pytest.mark.parametrize("path", PATHS.values(), ids=PATHS)
def test_every_path_counts_times_and_logs_a_command_once(path):
    cluster, wrong = Timed(path) if path.keyspace else TimedByzantine(path, open_=True), []
    slow_log = cluster.host.clients.monitor.slow_log
    for arrival, (count, is_pipelined, is_monitored) in ARRIVALS.items():
        clients = [cluster.connect(NODE) for _ in range(count)]
        if path.level:
            cluster.exchange({each: [("COMITY.CONSISTENCY", path.level)] for each in clients})
        if is_monitored:
            cluster.ask("MONITOR")
        for step in (*path.steps, LAST):
            slow_log.clear()
            before = cluster.figures()
            for text in [step.commands] if is_pipelined else step.commands.split("; "):
                cluster.exchange({each: commands_of(text, each) for each in clients})
            excess = cluster.figures()
            excess.update(("logged", b" ".join(entry.words).decode("latin-1")) for entry in slow_log)
            excess.subtract(before + expected_figures(step, clients))
            excess["waits that were timed"] = sum(entry.took_us >= 100_000 for entry in slow_log)
            if any(excess.values()):
                wrong.append(f"{arrival}: {step.commands}: {[each for each in excess.items() if each[1]]}")
    assert not wrong, "\n".join(wrong)


def slow_commands(cluster):
    """Return the milliseconds of each command that SLOWLOG GET shows."""
    return {b" ".join(entry[3]).decode(): entry[2] // 1000 for entry in cluster.ask("SLOWLOG GET -1")}


@pytest.mark.parametrize("level", ["linearizable", "eventual"])
def test_slow_command_is_traced_and_counted_for_its_keyspace_with_its_execution(level):
    cluster = Timed()
    cluster.ask(f"COMITY.CONSISTENCY {level}")
    for command in ("SET @a 1", "GET @a", "EVAL return(1) 1 @a"):
        before_ns = sum(each.sum_ns for each in cluster.host.metrics.groups.values())
        cluster.ask(command)
        (span,) = cluster.host.context.tracer.latest_request_spans(1)
        assert span.name == command.split()[0]
        assert span.took_us >= EXECUTION_NS // 1000
        assert sum(each.sum_ns for each in cluster.host.metrics.groups.values()) >= before_ns + EXECUTION_NS


def test_long_pipeline_does_not_evict_its_unusual_command():
    cluster = Timed()
    cluster.ask("; ".join(["SET a 1", "SORT b STORE c", *["SET a 1"] * 200]))
    assert {"SET a 1 ... (200 more commands)", "SORT b STORE c"} <= slow_commands(cluster).keys()


def test_wait_for_a_lock_is_timed_but_not_a_wait_for_data():
    cluster = Timed()
    resume = delay(cluster.host.coordinator, lambda request: request.participant != 0)
    for text in ("MSET a 1 @a 1", "INCR a", "MULTI; INCR a; EXEC", "BLPOP list 0"):
        cluster.send(NODE, cluster.connect(NODE), *commands_of(text))
        cluster.run(5)
    cluster.run(200)
    resume()
    cluster.ask("RPUSH list 1")
    cluster.run(50)
    took_ms = slow_commands(cluster)
    assert took_ms["BLPOP list 0"] < 50
    assert min(took_ms["INCR a"], took_ms["EXEC"]) >= 200


@pytest.mark.ci_cases("gateway")
@pytest.mark.parametrize("path", ["raft", "gateway"])
def test_long_script_is_timed_from_its_arrival(monkeypatch, path):
    limits = long_scripts.LONG_SCRIPT_LIMITS._replace(slice_work=50_000, slice_seconds=60)
    monkeypatch.setattr(long_scripts, "LONG_SCRIPT_LIMITS", limits)
    cluster = Timed(PATHS[path])
    command, began_ms = (
        ("EVAL", "for _ = 1, 4e6 do end redis.call('INCR', KEYS[1])", "1", "vault:n"),
        cluster.wall_ms,
    )
    cluster.exchange({cluster.admin: [command]})
    took_ms = cluster.wall_ms - began_ms
    assert slow_commands(cluster)[" ".join(command)] >= took_ms - 2 > 20


def test_health_checks_do_not_count_in_the_latency_by_which_clients_choose_a_node():
    assert Timed().ask("PING; INFO; GET a; COMITY.ROUTES")[2][1] == 1
