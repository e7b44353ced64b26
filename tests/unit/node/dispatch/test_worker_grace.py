"""A stopping node hands out no more work, and lets workers record what they hold."""

from hashlib import sha1

import pytest
from tests.support.memory_client import Client, started
from tests.support.memory_cluster import MILLISECOND_NS, encode

from comity.node.dispatch.worker_grace import GRACE_NS, MAX_GRACE_NS
from comity.node.runtime.errors import STOPPING
from comity.store.command_table import TABLE

GRACE_MS = GRACE_NS // MILLISECOND_NS
SCRIPT = "return(redis.call('RPop',KEYS[1]))"
LIBRARY = f"#!lua name=jobs\nredis.register_function('take', function(KEYS) {SCRIPT} end)"
BROKER = """redis.call('INCR', KEYS[2])
if ARGV[1] then redis.call('LPUSH', KEYS[1], 1) return 7 end
return redis.pcall('RPOP', KEYS[1])"""
"""Counts its calls. It enqueues if it has an argument, and otherwise fetches."""
CALL_BROKER = f"EVALSHA {sha1(BROKER.encode()).hexdigest()} 2"
POPS = [
    *("rpop l", "BRPOP l 0", "MULTI; RPOP l; EXEC", "MULTI; BRPOP l 0; EXEC", "INCR n; RPOP l"),
    *(f"EVAL {SCRIPT} 1 l", f"EVALSHA {sha1(SCRIPT.encode()).hexdigest()} 1 l", "FCALL take 1 l"),
    *("CLIENT ONCE worker 1 RPOP l", "COMITY.AT linearizable RPOP l"),
]
OTHER_TAKES = ["SPOP s", "SMOVE s t a", "ZMPOP 1 z MIN", "XCLAIM x g c 0 1-1", "XAUTOCLAIM x g c 0 0"]
OWN_GREETING = "CLIENT SETINFO COMITY-OUTAGE error"

pytestmark = pytest.mark.slow


class Node:
    """A follower, and a list `l` of 20 jobs."""

    def __init__(self):
        self.cluster = cluster = started()
        leader = cluster.elect()
        self.number, self.elsewhere = leader % 3 + 1, Client(cluster, leader)
        self.host = cluster.hosts[self.number]
        self.elsewhere("LPUSH l" + " job" * 20)
        cluster.call(self.number, ("SCRIPT", "LOAD", SCRIPT), ("SCRIPT", "LOAD", BROKER))
        cluster.call(self.number, ("FUNCTION", "LOAD", LIBRARY))

    def send(self, text, connection=None):
        connection = connection or self.cluster.connect(self.number)
        self.host.client_input.on_data(connection, b"".join(encode(each.split()) for each in text.split(";")))
        return connection

    def reply(self, connection, after_ms=20):
        self.cluster.turn(self.number)
        self.cluster.run(after_ms)
        return self.cluster.received(self.number, connection)


def test_every_pop_and_blocking_write_has_the_flag():
    for name, command in TABLE.items():
        if (b"POP" in name or "blocking" in command.flags) and "write" in command.flags:
            assert "takes_work" in command.flags, name


@pytest.mark.soak_combinations
@pytest.mark.parametrize("is_in_flight", [False, True])
@pytest.mark.parametrize("pop", POPS)
def test_worker_records_its_last_job_on_a_new_connection(pop, is_in_flight):
    node = Node()
    worker = node.send(pop)
    early = b"" if is_in_flight else node.reply(worker)
    node.host.stop()
    assert b"job" in early + node.reply(worker, GRACE_MS - 200)
    assert node.reply(node.send("SADD held job")) == b":1\r\n"
    node.cluster.run(400)
    assert node.host.stopped


def test_requests_for_work_neither_run_nor_prolong_the_stop():
    node = Node()
    blocked, in_multi = node.send("BRPOP empty 0"), node.send("MULTI; RPOP l")
    assert node.reply(in_multi) == b"+OK\r\n+QUEUED\r\n"
    node.reply(node.send("RPOP l"))
    node.host.stop()
    assert node.reply(blocked, GRACE_MS // 2) == b""
    workers = [blocked, node.send("EXEC", in_multi), *map(node.send, POPS + OTHER_TAKES)]
    node.elsewhere("LPUSH empty job")
    assert [node.reply(node.send("PING", each), 5) for each in workers] == [b""] * len(workers)
    assert node.reply(node.send("EVAL return(redis.call('SADD',KEYS[1],1)) 1 held")) == b":1\r\n"
    node.cluster.run(GRACE_MS // 2)
    assert node.host.context.closes_clients
    assert [node.elsewhere(each) for each in ("LLEN l", "LLEN empty", "EXISTS n")] == [19, 1, 0]


def test_pipeline_that_is_arriving_is_answered_whole():
    node = Node()
    worker, data = node.cluster.connect(node.number), encode(("RPOP", "l")) * 2
    node.host.client_input.on_data(worker, data[:-3])
    node.host.stop()
    node.host.client_input.on_data(worker, data[-3:])
    assert node.reply(node.send("RPOP l", worker)).count(b"job") == 2


def test_old_jobs_and_waiting_workers_do_not_delay_the_stop():
    node = Node()
    node.reply(node.send("RPOP l"), GRACE_MS)
    node.reply(node.send("BRPOP empty 0"))
    node.host.stop()
    assert node.host.context.closes_clients


def test_waiting_client_gets_no_error_if_the_grace_outlasts_the_request_deadline():
    node = Node()
    blocked, long_ns = node.send("BRPOP empty 0"), 2 * node.host.context.request_timeout_ns
    node.reply(node.send("CLIENT PAUSE 60000 WRITE; RPOP l"))
    node.host.stop(long_ns)
    assert node.reply(blocked, long_ns // MILLISECOND_NS) == b""


@pytest.mark.parametrize("limit_ns", [MAX_GRACE_NS, GRACE_NS // 4])
def test_pop_that_gets_no_answer_delays_the_close_only_until_the_limit(limit_ns):
    node = Node()
    node.reply(node.send("CLIENT PAUSE 60000 WRITE"))
    worker = node.send("RPOP l")
    node.host.stop(limit_ns)
    node.reply(worker, limit_ns // MILLISECOND_NS - 50)
    assert not node.host.context.closes_clients
    node.cluster.run(700 + node.host.client_drain.conversation_ns // MILLISECOND_NS)
    assert node.host.stopped


def stopping_node(greeting="PING"):
    """Return a node in its grace, and a connection that has just got a job."""
    node = Node()
    worker = node.send(f"{greeting}; RPOP l")
    assert b"job" in node.reply(worker, 100)
    node.host.stop()
    return node, worker


@pytest.mark.parametrize("pop", [*POPS, "RPOP l; SADD held job", "MULTI; RPOP l; CLIENT ONCE worker 1 EXEC"])
def test_own_client_learns_at_once_that_its_pop_did_not_run(pop):
    node, worker = stopping_node(OWN_GREETING)
    assert node.reply(node.send(pop, worker)).endswith(STOPPING)
    assert node.reply(node.send("SADD held job", worker)) == b":1\r\n"
    assert node.elsewhere("LLEN l") == 19


def test_own_client_stops_waiting_for_a_job_at_once():
    node = Node()
    node.reply(worker := node.send(f"{OWN_GREETING}; RPOP l; BRPOP empty 0"))
    node.host.stop()
    assert node.reply(worker) == STOPPING


@pytest.mark.parametrize("pop", ["RPOP l", "BRPOP l 0", "MULTI; RPOP l; EXEC"])
def test_record_on_a_shared_connection_gets_past_withheld_pops(pop):
    node, worker = stopping_node()
    for text in (pop, "PING", pop):
        assert node.reply(node.send(text, worker)) == b""
    replies = node.reply(node.send("SADD held job", worker))
    assert replies.count(STOPPING) == 2
    assert replies.endswith(b":1\r\n")
    assert node.elsewhere("LLEN l") == 19


def test_record_gets_past_a_pop_that_blocked_before_the_stop():
    node = Node()
    node.reply(worker := node.send("RPOP l; BRPOP empty 5"))
    node.host.stop()
    assert node.reply(node.send("SADD held job", worker)) == STOPPING + b":1\r\n"


@pytest.mark.parametrize(
    ("greeting", "pop"),
    [
        ("CLIENT SETINFO LIB-NAME ioredis", "RPOP l"),
        ("CONFIG SET comity-outage wait", "RPOP l"),
        ("PING", f"EVAL {SCRIPT} 1 l"),
        ("PING", "MULTI; RPOP l"),
    ],
)
def test_pop_stays_withheld_where_an_error_would_do_harm(greeting, pop):
    node, worker = stopping_node(greeting)
    node.send(pop, worker)
    assert node.reply(node.send("SADD held job", worker)) == b""


def test_pipeline_that_begins_to_run_during_the_grace_is_answered_whole():
    node, worker = stopping_node()
    data = encode(("INCR", "n")) + encode(("RPOP", "l"))
    for part in (data[:-3], data[-3:]):
        early = node.reply(worker, GRACE_MS // 3)
        node.host.client_input.on_data(worker, part)
    assert early + node.reply(worker, GRACE_MS - 200) == b":1\r\n$3\r\njob\r\n"
    assert not node.host.context.closes_clients


@pytest.mark.soak_combinations
@pytest.mark.parametrize("greeting", ["PING", OWN_GREETING, "HELLO 3", "CONFIG SET comity-outage wait"])
@pytest.mark.parametrize("counter", ["calls", "other:calls"])
def test_lone_script_runs_unless_it_takes_a_job(greeting, counter):
    node = Node()
    assert node.elsewhere("KEYSPACE CREATE other") == b"OK"
    node.reply(worker := node.send(f"{greeting}; RPOP l"), 800)
    node.host.stop()
    assert node.reply(node.send(f"{CALL_BROKER} l {counter} enqueue", worker), 200) == b":7\r\n"
    assert node.reply(node.send(f"{CALL_BROKER} empty {counter}", worker)) in (b"$-1\r\n", b"_\r\n")
    node.send(f"{CALL_BROKER} l {counter}", worker)
    replies = node.reply(node.send(f"INCR {counter}", worker), 2 * GRACE_MS)
    assert replies == (2 * STOPPING if greeting == OWN_GREETING else b"")
    assert node.host.stopped
    assert [node.elsewhere("LLEN l"), node.elsewhere(f"GET {counter}")] == [20, b"2"]


@pytest.mark.parametrize("loops", [0, 3_000_000])
def test_lone_script_that_computes_the_name_of_its_pop_takes_no_job(loops):
    node, worker = stopping_node(OWN_GREETING)
    script = f"for i = 1, {loops} do end return redis.call('r' .. 'pop', KEYS[1])"
    node.cluster.send(node.number, worker, ("EVAL", script, 1, "l"))
    assert node.reply(worker, 500) == STOPPING
    assert node.elsewhere("LLEN l") == 19


@pytest.mark.parametrize("text", ["PING; {} l n 1", "MULTI; {} l n 1; EXEC", "{} far:l far:n 1"])
def test_script_that_is_proxied_or_not_alone_is_judged_by_its_text(text):
    node = Node()
    assert node.elsewhere(f"KEYSPACE CREATE far REPLICAS 1 NODES {node.elsewhere.node}") == b"OK"
    node.reply(worker := node.send("RPOP l"), 800)
    node.host.stop()
    assert node.reply(node.send("EVAL return(7) 1 far:l", worker), 200) == b":7\r\n"
    assert node.reply(node.send(text.format(CALL_BROKER), worker), 2 * GRACE_MS) == b""
    assert node.elsewhere("EXISTS n far:n") == 0


def test_second_stop_changes_nothing():
    node, worker = stopping_node()
    node.host.stop(0)
    assert node.reply(node.send("SADD held job", worker), GRACE_MS + 200) == b":1\r\n"
    assert node.host.stopped


def test_read_only_function_runs_although_its_library_pops():
    node = Node()
    look = " redis.register_function{function_name='look', "
    look += "callback=function() return 7 end, flags={'no-writes'}}"
    node.cluster.call(node.number, ("FUNCTION", "LOAD", "REPLACE", LIBRARY + look))
    node.reply(node.send("RPOP l"))
    node.host.stop()
    assert node.reply(node.send("FCALL look 0"), 200) == b":7\r\n"
