"""Locks, elections and groups under partitions, pauses and crashes, and bugs that these runs must catch."""

import statistics

import pytest
from tests.simulation.coordination import BackendRun, Run
from tests.simulation.lock_queues import QueueRun

from comity.blocks.coordination import election, locks, membership
from comity.client import leases


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.parametrize("seed", [*range(3), *map(soak, range(3, 200))])
def test_holders_are_exclusive_and_fenced_and_all_recovers(seed):
    Run(seed).check()


@pytest.mark.parametrize("seed", [0, *map(soak, range(1, 100))])
def test_all_recovers_from_backend_restarts_and_failed_callbacks(seed):
    BackendRun(seed).check()


@pytest.mark.parametrize("first_seed", [0, *map(soak, range(8, 96, 8))])
def test_waiters_are_served_in_order_within_three_writes_and_without_polling(first_seed):
    delays = [delay for seed in range(first_seed, first_seed + 8) for delay in QueueRun(seed).check()]
    assert statistics.mean(delays) <= 3


@pytest.mark.parametrize(
    ("name", "right", "wrong", "symptom"),
    [
        ("ACQUIRE", "at <= #free and", "#free > 0 and", "not served in order"),
        soak("KEEP", "settle(free, left)\nreturn", "return", "stays free"),
        soak("KEEP", "if ARGV[2] == '0' then leave() end", "", "stays free"),
        soak("ACQUIRE", "is_announced and 1 or 0", "0", "polls"),
    ],
)
def test_planted_bug_of_the_queue_fails(name, right, wrong, symptom, monkeypatch):
    edit_script(monkeypatch, leases, name, right, wrong)
    with pytest.raises(AssertionError, match=symptom):
        [QueueRun(seed).check() for seed in range(20)]


@pytest.mark.soak
def test_leader_that_ignores_a_failed_callback_fails(monkeypatch):
    notify = election.notify
    monkeypatch.setattr(election, "notify", lambda *call: notify(*call) or True)
    with pytest.raises(AssertionError, match=r"^the leader does no work"):
        [BackendRun(seed).check() for seed in range(40)]


@pytest.mark.soak
def test_same_seed_gives_same_run():
    assert Run(7).check() == Run(7).check()


def edit_script(monkeypatch, module, name, right, wrong):
    script = getattr(module, name)
    assert script.count(right) == 1
    monkeypatch.setattr(module, name, script.replace(right, wrong))


def reuse_token(monkeypatch):
    edit_script(
        monkeypatch, leases, "ACQUIRE", "math.max(last + 1,", "tonumber(last) > 0 and last + 0 or math.max("
    )


def write_without_fencing(monkeypatch):
    edit_script(monkeypatch, leases, "WRITE", "then return 0 end", "then end")


def count_validity_from_reply(monkeypatch):
    extend = leases._BaseLease._extend_validity_from
    monkeypatch.setattr(
        leases._BaseLease, "_extend_validity_from", lambda lease, _: extend(lease, lease._runtime.now_s())
    )


def renew_any_holder(monkeypatch):
    edit_script(monkeypatch, leases, "KEEP", " and string.sub(held, 1, #ARGV[1]) == ARGV[1]", "")


def hold_without_watching_clock(monkeypatch):
    monkeypatch.setattr(locks._BaseLock, "_remaining_s", lambda _: 1.0)


def ignore_clock_skew(monkeypatch):
    monkeypatch.setattr(locks, "NOTICE", 0)


def give_up_campaign(monkeypatch):
    monkeypatch.setattr(election.Election, "_win", win_within_one_lease)


async def win_within_one_lease(candidate):
    if not (has_won := await candidate._lock._acquire(candidate._lock.lease_s, candidate._closing)):
        await candidate._closing.wait(None)
    return has_won


def never_join_again(monkeypatch):
    edit_script(monkeypatch, membership, "PUT", "and not held)", "and false)")


def take_name_back(monkeypatch):
    edit_script(monkeypatch, membership, "PUT", "and not held)", ")")


def keep_crashed_member(monkeypatch):
    edit_script(monkeypatch, membership, "PUT", "'PX', duration, ", "")


def ignore_data_version(monkeypatch):
    edit_script(monkeypatch, membership, "PUT", "tonumber(held_version) < tonumber(version)", "true")


BUGS = [
    (reuse_token, 0, "an older holder"),
    (hold_without_watching_clock, 0, "two leaders|two holders"),
    (never_join_again, 0, "views differ"),
    soak(write_without_fencing, 0, "an older holder"),
    soak(count_validity_from_reply, 0, "two leaders|two holders"),
    soak(ignore_clock_skew, 14, "two leaders|two holders"),
    soak(renew_any_holder, 0, "two leaders|two holders"),
    soak(give_up_campaign, 0, "no leader"),
    soak(take_name_back, 0, "views differ|roles keep changing"),
    soak(keep_crashed_member, 0, "views differ"),
    soak(ignore_data_version, 0, "older data"),
]


@pytest.mark.parametrize(("plant", "first_seed", "symptom"), BUGS)
def test_planted_bug_fails(plant, first_seed, symptom, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=f"^({symptom})"):
        [Run(seed).check() for seed in range(first_seed, first_seed + 40)]
