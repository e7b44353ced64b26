"""Clients never see a log entry's budget, and a transaction or script past a hard limit has no effect."""

import random

import pytest
from tests.support.memory_client import Client, started
from tests.support.state_machines import Log, Replica, words

from comity.store.commands.transactions import encode_exec
from comity.store.engines.memory import MemoryEngine
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.byzantine_machine import ByzantineStateMachine
from comity.store.payloads.batches import decode_batch
from comity.store.state.change_feed import ChangeFeed

TIGHT = StoreLimits(replicated=ReplicatedLimits(made_per_entry=600, visited_per_entry=3))
LOW_HARD_LIMITS = StoreLimits(
    replicated=ReplicatedLimits(
        made_per_entry=600, visited_per_entry=3, answer_bytes=4000, visited_per_request=300
    )
)
RUN_ARGUMENTS = (
    "local r, at = {}, 1 while at <= #ARGV do local last = at + ARGV[at] "
    "r[#r + 1] = redis.pcall(unpack(ARGV, at + 1, last)) at = last + 1 end return r"
)
COSTLY = (
    "LREM list 1 {n}",
    "SETRANGE text {n}0 x",
    "APPEND text {n}",
    "GET text",
    "LRANGE list 0 -1",
    "SUNIONSTORE copy set set",
    "COPY list other REPLACE",
    "RPOP list",
    "INCR counter",
    "SET plain {n}",
    "CLIENT ONCE c{unique} 1 LREM list 1 {n}",
)


def filled_cluster(limits=None, **options):
    cluster = started(keyspaces=("default", "far"), limits=limits, **options)
    client, numbers = Client(cluster), " ".join(map(str, range(100)))
    for prefix in ("", "far:"):
        client.pipeline(
            f"RPUSH {prefix}list {numbers}", f"SADD {prefix}set {numbers}", f"SETRANGE {prefix}text 999 x"
        )
    return cluster


def script(commands):
    return ("EVAL", RUN_ARGUMENTS, 0, *[word for each in commands for word in (len(each), *each)])


def wrapped(form, texts):
    """Return the commands as a transaction or script of this form."""
    commands = [tuple(text.split()) for text in texts]
    if form == "script":
        return [script(commands)]
    inner = {
        "transaction": commands,
        "scripts in a transaction": [script([each]) for each in commands],
        "across groups": [*commands, ("INCR", "far:counter")],
        "script across groups": [script(commands), ("INCR", "far:counter")],
    }[form]
    return [("MULTI",), *inner, ("EXEC",)]


FORMS = ["transaction", "script", "scripts in a transaction", "across groups", "script across groups"]


def run(client, commands):
    client.cluster.send(client.node, client.connection, *commands)
    return client.receive(len(commands))


def assert_replicas_equal(cluster):
    cluster.run(100)
    for number in cluster.hosts[1].router.replicas:
        assert len({host.router.replicas[number].machine.digest() for host in cluster.hosts.values()}) == 1


def generated_requests(seed):
    rng, requests = random.Random(seed), []
    for unique in range(25):
        form = rng.choice([*FORMS, None, None, None])
        choices = COSTLY if form is None else COSTLY[:-1]
        texts = [rng.choice(choices).format(n=rng.randrange(100), unique=f"{unique}-{at}") for at in range(9)]
        requests += wrapped(form, texts) if form else [tuple(text.split()) for text in texts]
    return requests


@pytest.mark.slow
@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("node", [1, 2, 3])
def test_replies_to_a_pipeline_do_not_depend_on_the_budget(node):
    tight = filled_cluster(TIGHT)
    replies = run(Client(tight, node), generated_requests(node))
    assert tight.hosts[node].default.machine.rejected_batch_count(node), "no budget was ever spent"
    assert replies == run(Client(filled_cluster(), node), generated_requests(node))
    assert not [reply for reply in replies if isinstance(reply, str)]
    assert_replicas_equal(tight)


@pytest.mark.slow
def test_clients_that_share_entries_with_costly_ones_keep_their_order():
    cluster = filled_cluster(TIGHT)
    costly, cheap = ([Client(cluster, node) for node in cluster.hosts] for _ in range(2))
    cluster.cut = {(one, other) for one in cluster.hosts for other in cluster.hosts}
    for number, (one, other) in enumerate(zip(costly, cheap, strict=True)):
        one.send(*["LREM list 0 missing"] * 10)
        other.send(*[f"INCR counter{number}", "LPOS list 1"] * 10)
    cluster.cut = set()
    for one, other in zip(costly, cheap, strict=True):
        assert one.receive(10) == [0] * 10
        assert other.receive(20) == [reply for count in range(1, 11) for reply in (count, 1)]
    assert_replicas_equal(cluster)


@pytest.mark.slow
def test_proxied_pipeline_is_carried_over_in_order():
    cluster = filled_cluster(TIGHT)
    client = Client(cluster)
    assert client("KEYSPACE CREATE one REPLICAS 1 NODES 3") == b"OK"
    cluster.run(3000)
    commands = [text for n in range(1, 21) for text in (f"SETRANGE one:{n} 999 x", "INCR one:counter")]
    assert client.pipeline(*commands) == [reply for n in range(1, 21) for reply in (1000, n)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("texts", "error"),
    [
        (["SINTERCARD 1 set"] * 5, "can scan at most 300"),
        ([f"SETRANGE new{n} 2999 x" for n in range(5)], "can create at most 8000"),
        (["SETRANGE copy 4500 x"], "would create more than 4000"),
    ],
    ids=["scans", "values", "one command"],
)
def test_request_past_a_hard_limit_has_no_effect(form, texts, error, monkeypatch):
    monkeypatch.setattr(
        "comity.store.scripts.fetched_keys.ReplicatedLimits", lambda: LOW_HARD_LIMITS.replicated
    )
    cluster = filled_cluster(LOW_HARD_LIMITS)
    client = Client(cluster, 2)
    assert error in run(client, wrapped(form, ["INCR counter", *texts, "INCR counter"]))[-1]
    assert client.pipeline("EXISTS counter copy new0", "EXISTS far:counter") == [0, 0]
    assert_replicas_equal(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["transaction", "scripts in a transaction", "across groups"])
@pytest.mark.parametrize("source", [[], ["RENAME text moved"], ["SET moved " + "x" * 1000]])
def test_transaction_with_too_large_replies_has_no_effect(form, source):
    client = Client(filled_cluster(LOW_HARD_LIMITS), 2)
    reads = ["GET moved" if source else "GET text"] * 6
    assert "replies of a transaction can have at most" in run(client, wrapped(form, [*source, *reads]))[-1]
    assert client.pipeline("EXISTS moved", "EXISTS far:counter") == [0, 0]


def test_errors_that_redis_also_gives_do_not_abort_a_transaction():
    client = Client(filled_cluster(LOW_HARD_LIMITS))
    replies = run(client, wrapped("transaction", ["SETBIT list 1 1", "INCR counter"]))[-1]
    assert str(replies[0]).startswith("WRONGTYPE")
    assert replies[1] == 1


@pytest.mark.parametrize(("entry_format", "length"), [(9, 2), (10, 0)])
def test_transaction_replays_under_the_budget_of_its_entry(entry_format, length):
    replica = Replica(Log(format=entry_format), limits=TIGHT)
    replica.run(words("RPUSH list a b c"))
    replica.run(encode_exec([], [words(f"LREM list 0 {element}") for element in "abc"]))
    assert replica.run(words("LLEN list")) == [b":%d\r\n" % length]


def test_transaction_with_a_command_on_too_many_elements_has_no_effect():
    client = Client(filled_cluster())
    client("CONFIG SET comity-command-elements 50")
    replies = run(client, wrapped("transaction", ["INCR counter", "RENAME set moved", "SUNION moved"]))
    assert "elements at once" in replies[-1]
    assert client("EXISTS counter moved") == 0


def test_run_of_pops_ends_with_the_budget_whether_or_not_a_replica_reports_changes():
    plain = Replica(Log(), limits=TIGHT)
    watched, feed = Replica(plain.log, limits=TIGHT), ChangeFeed()
    feed.listen(lambda: None, wanted=True)
    watched.machine.watch(feed)
    plain.run([b"RPUSH", b"queue", b"x" * 1000])
    plain.run(*[words("LPOP queue")] * 6)
    watched.catch_up()
    assert plain.machine.digest() == watched.machine.digest()


def test_entry_ends_at_the_same_command_whether_or_not_a_replica_tries_a_transaction_first():
    one = Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(made_per_entry=600)))
    other = Replica(one.log, limits=one.limits)
    one.run([b"RPUSH", b"list", b"x" * 400])
    other.catch_up()
    other.machine.context.cell(b"list")[0].rows.content_bytes = 1 << 30  # It is an estimate.
    assert len(one.run(encode_exec([], [words("LINDEX list 0")]), words("INCR counter"))) == 2
    assert len(other.catch_up()[0][0].replies) == 2


@pytest.mark.parametrize("adds_key", [False, True])
def test_transaction_with_too_many_key_ranges_has_no_effect(adds_key):
    replica, write = Replica(Log(), limits=LOW_HARD_LIMITS, ordered=True), [b"SET", b"k" * 1000, b"1"]
    if not adds_key:
        replica.run(write)
    commands = [words("INCR counter"), *[write] * adds_key, *[words("COMITY.RANGE a z")] * 6]
    assert b"replies of a transaction can have at most" in replica.run(encode_exec([], commands))[0]
    assert replica.machine.read([words("EXISTS counter")], 2) == [b":0\r\n"]


def test_dump_counts_the_same_work_on_a_replica_that_has_restarted():
    one = Replica(Log())
    one.run(words("RPUSH list a"), [b"RPUSH", b"list", b"x" * 1000])
    restarted = Replica(one.log)
    restarted.catch_up()
    restarted.flush()
    restarted.sync()
    restarted.crash()
    one.run(words("DUMP list"))
    restarted.catch_up()
    assert one.machine.visited_bytes == restarted.machine.visited_bytes


def test_command_that_is_carried_over_is_monitored_and_counted_once():
    cluster = filled_cluster(TIGHT)
    client, monitor = Client(cluster, 2), Client(cluster, 2)
    assert monitor("MONITOR") == b"OK"
    client.pipeline(*[text for n in range(5) for text in (f"SETRANGE new{n} 999 x", "INCR counter")])
    assert len(monitor.receive(11, within_ms=100)) == 10
    assert b"cmdstat_incr:calls=5," in client("INFO commandstats")


def test_trial_of_a_transaction_does_not_run_internal_commands():
    machine = ByzantineStateMachine(7, MemoryEngine(), StoreLimits(), (1, 1), ChangeFeed())
    command = encode_exec([], [words("COMITY.KEEP victim 2 reply"), words("SETBIT bits 1 1"), []])
    (answer,) = machine.apply_block(1, 1, 1000, [decode_batch(Log().batch([command]))], 10)
    assert answer.replies[0].startswith(b"*3\r\n-ERR unknown command")
    assert machine.stats()["clients"] == 0
