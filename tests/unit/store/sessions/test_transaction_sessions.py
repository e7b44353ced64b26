"""A transaction with CLIENT ONCE runs once, whichever formats its attempts were routed and logged in."""

from itertools import product

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.node.txn.route.request_ids import request_id_of
from comity.store.commands import two_phase
from comity.store.commands.once_parts import OncePart, encode_part
from comity.store.commands.once_receipts import encode_receipt
from comity.store.commands.transactions import encode_exec
from comity.store.limits import ReplicatedLimits, StoreLimits

INCR = words("INCR n")
FORMS = [("exec", 14), ("part", 14), ("receipt", 14), ("part", 13), ("receipt", 13), ("part", 7)]


def request(path, routed_format, number=1, sequence=1, client="me", command=INCR, suffix="~comity-txn"):
    once = request_id_of(words(f"CLIENT ONCE {client}{suffix} {sequence} EXEC"), [command], routed_format)
    if path == "exec":
        return encode_exec((), [command], once)
    part = [encode_part(OncePart(once.digest, [0], once.scope))] if routed_format > 7 else []
    commands = [[two_phase.ONCE, once.client, *part], command]
    if path == "receipt":
        commands = [command, encode_receipt(once, 2, b"*1\r\n:1\r\n")]
    return two_phase.encode_prepare((1, 1, number), [0], 1, (), commands)


def attempt(replica, form, number, **options):
    (reply,) = replica.run(request(*form, number, **options))
    replica.run(two_phase.encode_decide((1, 1, number), [0], reply[:1] == b"$", 0))
    return reply


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_evicted", [False, True])
@pytest.mark.parametrize("logged_format", [13, 14])
@pytest.mark.parametrize("suffix", ["", "~comity-txn"])
def test_no_form_of_retry_repeats_any_form_of_first_attempt(logged_format, is_evicted, suffix):
    for first, retry in product(FORMS, FORMS):
        replica = Replica(
            Log(format=logged_format), limits=StoreLimits(replicated=ReplicatedLimits(clients=1))
        )
        attempt(replica, first, 1, suffix=suffix)
        if is_evicted:
            replica.run(words("CLIENT ONCE other 1 GET n"))
        reply = attempt(replica, retry, 2, suffix=suffix)
        assert replica.run(words("GET n")) == [b"$1\r\n1\r\n"], (first, retry)
        is_lost = is_evicted or ("part", 7) in (first, retry) or (first[0], retry[0]) == ("part", "receipt")
        assert b":1\r\n" in reply or (is_lost and b"INDETERMINATE" in reply), (first, retry)


@pytest.mark.parametrize("form", FORMS[:3])
def test_known_client_continues_when_the_table_admits_no_new_one(form):
    replica = Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(clients=1, forgotten_clients=1)))
    replica.run(words("CLIENT ONCE evicted 1 GET n"))
    for number in range(1, 10):
        attempt(replica, form, number, sequence=number)
    assert b"TRYAGAIN" in attempt(replica, form, 10, client="new")
    assert replica.run(words("GET n")) == [b"$1\r\n9\r\n"]


def test_yes_vote_stands_after_the_session_has_moved_on():
    replica = Replica(Log())
    vote = replica.run(request("part", 14))
    replica.run(*[request("exec", 14, sequence=each, command=words("INCR m")) for each in range(2, 70)])
    assert replica.run(request("part", 14)) == vote


def test_entry_whose_replicas_would_skip_reads_executes_nothing():
    replica = Replica(Log(format=9))
    assert attempt(replica, ("exec", 14), 1).startswith(b"-TRYAGAIN")
    assert replica.run(words("EXISTS n")) == [b":0\r\n"]


@pytest.mark.parametrize("form", FORMS)
def test_id_without_the_suffix_has_no_window_and_outlasts_eviction(form):
    replica = Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(clients=80)))
    for number in range(100, 170):
        attempt(replica, form, number, sequence=number, suffix="")
    assert b":1\r\n" in attempt(replica, form, 170, sequence=100, suffix="")
    attempt(replica, form, 171, sequence=5, suffix="")
    replica.run(*[words(f"CLIENT ONCE other{each} 1 GET n") for each in range(80)])
    attempt(replica, form, 172, sequence=170, suffix="")
    assert replica.run(words("GET n")) == [b"$2\r\n72\r\n"]
