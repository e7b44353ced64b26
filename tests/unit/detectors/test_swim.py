"""SWIM rule by rule (Das, Gupta & Motivala 2002), with Lifeguard (Dadgar, Phillips & Currey 2018)."""

from collections.abc import Sequence
from typing import Any

import pytest

from comity.detectors import PLAIN_SWIM, Status, Swim, SwimOptions, Transition, Update
from comity.detectors.messages import MAX_INCARNATION, Ack, Heartbeat, Nack, Ping, PingRequest
from comity.replica import SeededRng

SECOND = 1_000_000_000
MS = 1_000_000
ALIVE, SUSPECT, DEAD = Status.ALIVE, Status.SUSPECT, Status.DEAD


class Member:
    """A single SWIM member. The test plays all of its peers."""

    def __init__(self, members: int = 6, options: SwimOptions | None = None, seed: int = 1) -> None:
        self.swim = Swim(1, range(1, members + 1), SeededRng(seed, "node 1"), options)
        self.swim.start(0)
        self.now_ns = 0

    def run_until(self, end_ns: int) -> list[tuple[int, Any]]:
        """Fire all timers up to `end_ns`, and return the messages sent."""
        sent = []
        while self.swim.deadline_ns <= end_ns:
            self.now_ns = self.swim.deadline_ns
            self.swim.on_timer(self.now_ns)
            self.swim.check()
            sent += self.drain()
        self.now_ns = end_ns
        return sent

    def drain(self) -> list[tuple[int, Any]]:
        output = self.swim.drain(self.now_ns)
        self.changes = getattr(self, "changes", []) + output.transitions
        return [(send.peer, send.message) for send in output.send]

    def deliver(self, sender: int, message: Any) -> list[tuple[int, Any]]:
        self.swim.receive(self.now_ns, sender, message)
        self.swim.check()
        return self.drain()

    def probe(self) -> tuple[int, Ping]:
        """Advance to the next probe, and return its target and its ping."""
        while True:
            for peer, message in self.run_until(self.swim.deadline_ns):
                if isinstance(message, Ping):
                    return peer, message


def ack_probes(member: Member, probes: int) -> list[int]:
    """Acknowledge the next `probes` probes, and return their targets."""
    targets = []
    for _ in range(probes):
        target, ping = member.probe()
        member.deliver(target, Ack(ping.number))
        targets.append(target)
    return targets


# -- failure detection (SWIM 3.1, 4.3)


def test_every_member_is_probed_once_per_round_in_shuffled_order() -> None:
    member = Member(members=8)
    rounds = [ack_probes(member, 7) for _ in range(6)]
    assert all(sorted(each) == list(range(2, 9)) for each in rounds)
    assert len({tuple(each) for each in rounds}) > 3
    assert member.swim.suspects(member.now_ns) == ()


def test_a_silent_member_is_pinged_by_k_others_before_it_is_suspected() -> None:
    member = Member()
    target, ping = member.probe()
    began_ns = member.now_ns
    assert member.run_until(began_ns + 500 * MS - 1) == []
    requests = member.run_until(began_ns + 500 * MS)
    assert len({peer for peer, _ in requests}) == 3
    assert {message for _, message in requests} == {PingRequest(ping.number, target, True)}
    assert target not in {peer for peer, _ in requests}
    member.run_until(began_ns + SECOND - 1)
    assert member.swim.state(target) is ALIVE
    assert member.swim.level(member.now_ns, target) == 0.5
    member.run_until(began_ns + SECOND)
    assert member.changes == [Transition(target, SUSPECT, 0)]
    assert member.swim.suspects(member.now_ns) == (target,)


@pytest.mark.parametrize("how", ["late ack", "ack of a helper", "other traffic"])
def test_any_contact_within_the_period_keeps_target_alive(how: str) -> None:
    member = Member()
    target, ping = member.probe()
    end_ns = member.now_ns + SECOND
    (helper, _), *_ = member.run_until(member.now_ns + 500 * MS)
    member.run_until(end_ns - 1)
    if how == "late ack":
        member.deliver(target, Ack(ping.number))
    elif how == "ack of a helper":
        member.deliver(helper, Nack(ping.number))
        member.deliver(helper, Ack(ping.number))
    else:
        member.swim.on_contact(member.now_ns, target)
    member.run_until(end_ns)
    assert member.swim.state(target) is ALIVE


def test_stale_ack_or_ack_from_uninvolved_member_is_ignored() -> None:
    member = Member()
    target, ping = member.probe()
    other = next(node for node in range(2, 7) if node != target)
    member.deliver(target, Ack(ping.number - 1))
    member.deliver(other, Ack(ping.number))
    member.run_until(member.now_ns + SECOND)
    assert member.swim.state(target) is SUSPECT


def test_indirect_probe_pings_target_and_forwards_its_ack() -> None:
    member = Member()
    ((target, ping),) = member.deliver(2, PingRequest(77, 3, False))
    assert (target, type(ping)) == (3, Ping)
    assert member.deliver(3, Ack(ping.number)) == [(2, Ack(77))]
    assert member.deliver(3, Ack(ping.number)) == [], "the ack is forwarded only once"


def test_indirect_probe_sends_nack_before_requester_times_out() -> None:
    """Lifeguard: the nack is sent at 80% of the timeout, and only if requested."""
    member = Member(seed=3)
    member.deliver(2, PingRequest(77, 3, True))
    member.deliver(4, PingRequest(78, 5, False))
    start_ns = member.now_ns
    sent = member.run_until(start_ns + 400 * MS)
    assert [each for each in sent if isinstance(each[1], Nack)] == [(2, Nack(77))]


def test_concurrent_indirect_probes_are_bounded() -> None:
    member = Member(options=SwimOptions(max_relays=2))
    for number in range(5):
        member.deliver(2, PingRequest(number, 3, False))
    assert member.swim.dropped == 3
    member.run_until(member.now_ns + 2 * SECOND)
    assert len(member.deliver(2, PingRequest(9, 3, False))) == 1, "pending indirect probes expire"


def test_ack_echoes_ping_number() -> None:
    assert Member().deliver(2, Ping(123)) == [(2, Ack(123))]


# -- suspicion (SWIM 4.2)


def gossip(member: Member, status: Status, incarnation: int, *, node: int = 3, source: int = 2) -> None:
    member.deliver(2, Ping(1, (Update(node, status, incarnation, source),)))


@pytest.mark.parametrize(
    ("updates", "expected"),
    [
        ([(SUSPECT, 0)], SUSPECT),
        ([(SUSPECT, 0), (ALIVE, 0)], SUSPECT),
        ([(SUSPECT, 0), (ALIVE, 1)], ALIVE),
        ([(ALIVE, 1), (SUSPECT, 0)], ALIVE),
        ([(ALIVE, 1), (SUSPECT, 1)], SUSPECT),
        ([(SUSPECT, 0), (DEAD, 0), (SUSPECT, 0)], DEAD),
        ([(DEAD, 0), (ALIVE, 0)], DEAD),
        ([(DEAD, 0), (ALIVE, 1)], ALIVE),
        ([(ALIVE, 1), (DEAD, 0)], ALIVE),
    ],
)
def test_updates_override_by_incarnation_then_status(
    updates: Sequence[tuple[Status, int]], expected: Status
) -> None:
    member = Member()
    for status, incarnation in updates:
        gossip(member, status, incarnation)
    assert member.swim.state(3) is expected


def test_a_suspect_that_does_not_refute_is_dead_after_the_timeout() -> None:
    member = Member(options=PLAIN_SWIM)
    gossip(member, SUSPECT, 0)
    start_ns = member.now_ns
    run_with_acks(member, start_ns + 5 * SECOND - 1, but=3)
    assert member.swim.state(3) is SUSPECT
    assert 1.9 < member.swim.level(member.now_ns, 3) < 2
    run_with_acks(member, start_ns + 5 * SECOND, but=3)
    assert member.swim.state(3) is DEAD
    assert member.swim.level(member.now_ns, 3) == 2


def run_with_acks(member: Member, end_ns: int, *, but: int) -> None:
    """Advance to `end_ns`, acknowledging the probes of every member except `but`."""
    while member.swim.deadline_ns <= end_ns:
        for peer, message in member.run_until(member.swim.deadline_ns):
            if isinstance(message, Ping) and peer != but:
                member.deliver(peer, Ack(message.number))
    member.now_ns = end_ns


def test_suspicion_timeout_grows_with_log_of_group_size() -> None:
    for members, seconds in ((3, 5), (10, 5), (100, 10), (1000, 15)):
        member = Member(members=members, options=PLAIN_SWIM)
        gossip(member, SUSPECT, 0)
        member.swim.check()
        expires_ns = member.swim._suspicions[3].expires_ns
        assert expires_ns == seconds * SECOND


def test_suspected_member_refutes_with_higher_incarnation() -> None:
    member = Member()
    ((_, ack),) = member.deliver(2, Ping(1, (Update(1, SUSPECT, 0, 3),)))
    assert member.swim.incarnation == 1
    assert ack == Ack(1, (Update(1, ALIVE, 1, 1),))
    gossip(member, SUSPECT, 0, node=1)
    assert member.swim.incarnation == 1, "this suspicion was already refuted"
    gossip(member, DEAD, 7, node=1)
    assert member.swim.incarnation == 8, "updates from before a restart are refuted too"


def test_direct_contact_does_not_clear_gossiped_suspicion() -> None:
    member = Member()
    gossip(member, SUSPECT, 0)
    member.deliver(3, Ping(5))
    member.swim.on_contact(member.now_ns, 3)
    assert member.swim.state(3) is SUSPECT


def test_irrefutable_update_at_max_incarnation_is_dropped() -> None:
    member = Member()
    gossip(member, SUSPECT, MAX_INCARNATION, node=1)
    gossip(member, DEAD, MAX_INCARNATION)
    assert (member.swim.incarnation, member.swim.state(3), member.swim.dropped) == (0, ALIVE, 2)


# -- dissemination (SWIM 4.1)


def test_update_is_piggybacked_lambda_log_n_times() -> None:
    member = Member(members=6)
    member.deliver(2, Ping(0, (Update(3, SUSPECT, 4, 2),)))
    carried = 1 + sum(bool(member.deliver(4, Ping(number))[0][1].updates) for number in range(30))
    assert carried == 6, "ceil(3 ln 7)"


def test_least_sent_updates_go_first_within_size_limit() -> None:
    member = Member(members=300, options=SwimOptions(max_piggyback_bytes=64))
    updates = tuple(Update(node, SUSPECT, 0, 2) for node in range(10, 60))
    piggybacked = [update.node for update in member.deliver(2, Ping(0, updates))[0][1].updates]
    while len(piggybacked) < 50:
        ((_, ack),) = member.deliver(2, Ping(1))
        assert 1 < len(ack.updates) <= 64 // 5
        piggybacked += [update.node for update in ack.updates]
    assert sorted(piggybacked[:50]) == list(range(10, 60)), "every update is sent once before any repeats"
    ((_, ack),) = member.deliver(2, Ping(2, (Update(70, SUSPECT, 0, 2),)))
    assert ack.updates[0].node == 70, "a new update goes before those already sent"


def test_newer_update_replaces_older_for_same_member() -> None:
    member = Member()
    gossip(member, SUSPECT, 0)
    gossip(member, ALIVE, 1)
    ((_, ack),) = member.deliver(4, Ping(9))
    assert ack.updates == (Update(3, ALIVE, 1, 2),)


# -- Lifeguard


def test_failed_probes_missed_nacks_and_refutations_stretch_timeouts_and_period() -> None:
    member = Member(options=SwimOptions(alpha=1000))
    member.probe()
    member.run_until(member.now_ns + SECOND)
    assert member.swim.health.score == 2, "one for the probe, one for the nacks"
    assert member.swim.deadline_ns == member.now_ns + 3 * 500 * MS
    gossip(member, SUSPECT, 0, node=1)
    assert member.swim.health.score == 3
    for _ in range(20):
        member.run_until(member.now_ns + 9 * SECOND)
    assert member.swim.health.score == 8, "it saturates"
    ack_probes(member, 1)
    assert member.swim.health.score == 7


def test_nacks_spare_the_extra_local_health_penalty() -> None:
    member = Member()
    _, ping = member.probe()
    began_ns = member.now_ns
    for helper, _ in member.run_until(began_ns + 500 * MS):
        member.deliver(helper, Nack(ping.number))
    member.run_until(began_ns + SECOND)
    assert member.swim.health.score == 1


def test_plain_swim_does_not_track_local_health() -> None:
    member = Member(options=PLAIN_SWIM)
    member.run_until(20 * SECOND)
    assert member.swim.health.score == 0


def test_independent_confirmations_shorten_timeout_from_max_to_min() -> None:
    """Min 5 s, Max 30 s, K 3: Max - (Max - Min) log(C + 1) / log(K + 1)."""
    member = Member(members=10)
    gossip(member, SUSPECT, 0)
    suspicion = member.swim._suspicions[3]
    waits = [suspicion.expires_ns]
    for source in (4, 4, 5, 6, 7):
        gossip(member, SUSPECT, 0, source=source)
        waits.append(suspicion.expires_ns)
    assert [round(wait / SECOND, 2) for wait in waits] == [30, 17.5, 17.5, 10.19, 5, 5]


def test_first_k_independent_suspicions_are_gossiped() -> None:
    member = Member(members=10)
    for source in (2, 4, 5, 6, 7):
        gossip(member, SUSPECT, 0, source=source)
    ((_, ack),) = member.deliver(8, Ping(1))
    assert sorted(update.source for update in ack.updates) == [2, 4, 5, 6]


def test_three_members_need_only_one_confirmation() -> None:
    member = Member(members=3)
    gossip(member, SUSPECT, 0)
    assert member.swim._suspicions[3].expires_ns == 30 * SECOND
    gossip(member, SUSPECT, 0, source=1)
    assert member.swim._suspicions[3].expires_ns == 5 * SECOND


def test_message_to_a_suspect_always_carries_the_suspicion() -> None:
    """Lifeguard's buddy system. Without it, the update may have used up its retransmissions."""
    for options, piggybacked in ((SwimOptions(), True), (PLAIN_SWIM, False)):
        member = Member(options=options)
        gossip(member, SUSPECT, 0)
        for number in range(10):
            member.deliver(4, Ping(number))
        ((_, ack),) = member.deliver(3, Ping(50))
        assert (ack == Ack(50, (Update(3, SUSPECT, 0, 1),))) is piggybacked


# -- members


def test_dead_member_is_pinged_occasionally_with_its_dead_status() -> None:
    member = Member(members=4)
    gossip(member, DEAD, 2)
    pings = []
    while member.swim._period < 40:
        for peer, message in member.run_until(member.swim.deadline_ns):
            if isinstance(message, Ping):
                pings.append((peer, message))
                if peer != 3:
                    member.deliver(peer, Ack(message.number))
    piggybacked = [message for peer, message in pings if peer == 3]
    assert len(piggybacked) == 4, "each tenth period"
    assert all(Update(3, DEAD, 2, 1) in message.updates for message in piggybacked)
    gossip(member, ALIVE, 3)
    assert member.swim.state(3) is ALIVE


def test_leaving_member_announces_itself_dead_and_does_not_refute() -> None:
    member = Member()
    member.swim.leave(0)
    ((_, ack),) = member.deliver(2, Ping(1))
    assert ack.updates == (Update(1, DEAD, 0, 1),)
    gossip(member, DEAD, 0, node=1)
    assert member.swim.incarnation == 0


def test_only_an_open_group_learns_new_members() -> None:
    closed, opened = Member(), Member(options=SwimOptions(open_group=True, max_members=7))
    for member in (closed, opened):
        member.deliver(9, Ping(1))
        gossip(member, ALIVE, 0, node=8)
        gossip(member, DEAD, 0, node=10)
        gossip(member, ALIVE, 0, node=11)
    assert closed.swim.members == (2, 3, 4, 5, 6)
    assert closed.swim.dropped == 1
    assert opened.swim.members == (2, 3, 4, 5, 6, 8, 9), "max_members is reached"


def test_a_removed_member_is_forgotten() -> None:
    member = Member()
    gossip(member, SUSPECT, 0)
    member.deliver(3, PingRequest(1, 4, True))
    member.swim.set_members(member.now_ns, (1, 2, 5))
    member.swim.check()
    assert member.swim.members == (2, 5)
    member.run_until(member.now_ns + 30 * SECOND)
    assert [change.node for change in member.changes if change.status is DEAD].count(3) == 0
    member.swim.set_members(member.now_ns, ())
    member.run_until(member.now_ns + 30 * SECOND)


def test_invalid_messages_and_senders_are_dropped() -> None:
    member = Member()
    for sender, message in (
        (99, Ping(1)),
        (1, Ping(1)),
        (2, Heartbeat(0, 1)),
        (2, None),
        (2, PingRequest(1, 77, True)),
    ):
        assert member.deliver(sender, message) == []
    assert member.swim.dropped == 5


def test_invalid_options_are_rejected() -> None:
    with pytest.raises(ValueError, match="time for indirect pings"):
        SwimOptions(timeout_ns=600 * MS)
    with pytest.raises(ValueError, match="one membership update must fit"):
        SwimOptions(max_piggyback_bytes=10)
    with pytest.raises(ValueError, match="a nack must arrive before the probe times out"):
        SwimOptions(nack_percent=100)
    with pytest.raises(ValueError, match="raise max_members"):
        Member(members=10, options=SwimOptions(max_members=3))
