"""A follower sends only the edits of a large value, and the whole value whenever anything is in doubt."""

import time

import pytest
from tests.support.edited_values import EDITS, KEY, Following, element, fill, follow_generated_edits

from comity.ops.follow import edits


def following_a(kind, size=300):
    following = Following()
    fill(following.run, kind, size)
    following.send()
    return following


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", EDITS)
def test_generated_edits_arrive_without_another_copy(kind):
    follow_generated_edits(following := Following(), kind, seed=1, rounds=8)
    assert following.copies == 0


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("kind", ["list", "stream"])
@pytest.mark.parametrize("seed", range(2, 6))
def test_many_generated_edits_leave_the_destination_equal(kind, seed):
    follow_generated_edits(following := Following(), kind, seed, rounds=25)
    assert following.copies == 0


def test_trimming_both_ends_of_a_list_takes_one_command_each():
    following = following_a("list", 1000)
    following.run("LTRIM", KEY, 200, -200)
    following.send()
    following.check()
    assert (following.copies, following.commands) == (1, 4)


def test_a_stream_entry_that_was_delivered_and_deleted_between_two_sends_stays_pending():
    following = following_a("stream")
    following.run("XGROUP", "SETID", KEY, "g0", "$")
    following.run("XADD", KEY, "999-0", "f", "v")
    following.run("XREADGROUP", "GROUP", "g0", "c", "STREAMS", KEY, ">")
    following.run("XDEL", KEY, "999-0")
    following.send()
    following.check()
    assert following.copies == 1


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("kind", "commands"),
    [
        ("list", [("COPY", KEY, "other"), ("LSET", "other", 0, "x"), ("RENAME", "other", KEY)]),
        ("list", [("SET", KEY, "x")]),
        ("list", [("RPUSH", KEY, *range(5000))]),
        ("stream", [("XDEL", KEY, 300), ("XSETID", KEY, 300, "MAXDELETEDID", 1), ("XSETID", KEY, 299)]),
    ],
)
def test_a_replaced_value_an_overflow_or_an_earlier_last_id_copies_the_whole_key(kind, commands):
    following = following_a(kind)
    for command in commands:
        following.run(*command)
    following.send()
    following.check()
    assert (following.copies, following.commands) == (2, 0)


def test_edits_that_were_sent_under_another_name_are_not_lost():
    following = following_a("list")
    following.run("RENAME", KEY, "other")
    following.run("LSET", "other", 0, "x")
    following.send(b"other")
    following.run("RENAME", "other", KEY)
    following.send()
    following.send(b"other")
    following.check()


def test_a_key_that_was_about_to_expire_is_copied_whole():
    following = following_a("set")
    following.run("PEXPIREAT", KEY, int(time.time() * 1000) + 1000)
    following.send()
    following.run("PERSIST", KEY)
    following.send()
    assert (following.copies, following.commands) == (3, 0)


@pytest.mark.parametrize("loss", [("DEL", KEY), ("SREM", KEY, element(1)), ("SET", KEY, "x")])
def test_a_destination_that_has_lost_data_gets_the_whole_key(loss):
    following = following_a("set")
    following.destination.execute_command(*loss)
    following.run("SADD", KEY, "new")
    following.send()
    following.check()


def test_an_unknown_outcome_does_not_count_as_arrived():
    following = following_a("set")
    assert not following.tracker.take(0, KEY, following.local.stored()).have_arrived(None)


def test_the_largest_values_stay_tracked_when_there_are_too_many(monkeypatch):
    monkeypatch.setattr(edits, "MAX_TRACKED_KEYS", 4)
    following = following_a("list", 600)
    for number in range(8):
        following.run("RPUSH", number, *map(element, range(200)))
        following.send(b"%d" % number)
    journals = following.local.replica.machine.context.rows.journals
    assert len(journals) <= 4
    assert following.tracker.take(0, KEY, following.local.stored())
    following.tracker.forget(0)
    assert not journals
