"""Raft's steps on the fast path either change nothing, or do exactly what the core does.

Each rule gets every message whose fields are near those of a valid one, in many states of a group.
"""

from collections import deque
from enum import Enum
from functools import partial
from itertools import product

import pytest
from tests.support.protocols.cluster import MS
from tests.support.protocols.raft_cluster import Cluster, encoded

from comity.protocols.raft import RaftOptions
from comity.protocols.raft.fast_path import StableFollower, StableLeader, is_stable
from comity.protocols.raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply, ReadIndex
from comity.replica import AddMember, Member, RemoveMember, Send, TransferLeadership
from comity.replica.logged import COMMAND, MEMBERS, NOOP, REPLICATE, Entry

LEADER, FOLLOWER, DEPOSED, STRANGER = 1, 2, 3, 9
SHAPES = [(1, 1), (2, 0), (2, 2), (3, 0), (3, 1), (4, 0), (4, 1), (5, 0), (6, 0)]
"""The numbers of voters and learners."""
NEAR = (-1, 0, 1)
SENDERS = (0, LEADER, DEPOSED)
IGNORED = {"context", "history", "_call"}
"""Attributes that are not compared."""


def add_learner(cluster):
    node = len(cluster.nodes) + 1
    cluster.add(node)
    cluster.administer(LEADER, AddMember(Member(node, f"host{node}:7101", f"host{node}:7001")))


def group(voters=3, learners=0, silent=None, **options):
    """Return an idle group in which node 1 has replaced the last voter as leader."""
    cluster = Cluster(voters, options=RaftOptions(eager_commit=False, **options), silent=silent)
    cluster.elect(voters)
    cluster.administer(voters, TransferLeadership(LEADER))
    cluster.settle()
    for _ in range(learners):
        add_learner(cluster)
        cluster.settle()
    cluster.propose(LEADER)
    cluster.run(3 * MS)
    return cluster


def state_of(value, seen):
    """Return all that is reachable from a core as plain data."""
    if isinstance(value, dict):
        return {key: state_of(each, seen) for key, each in value.items()}
    if isinstance(value, list | tuple | deque):
        return [state_of(each, seen) for each in value]
    if callable(value) or id(value) in seen:
        return None
    if (
        isinstance(value, Enum)
        or hasattr(value, "__struct_fields__")
        or "comity" not in type(value).__module__
    ):
        return value
    seen.add(id(value))
    slots = [name for base in type(value).__mro__ for name in getattr(base, "__slots__", ())]
    names = sorted({*slots, *getattr(value, "__dict__", ())} - IGNORED)
    return {name: state_of(getattr(value, name), seen) for name in names}


def outcome(core, effects, records=(), sent=(), sent_when_durable=(), committed=()):
    """Return a core's state, and its effects together with what a rule has returned in their place."""
    return {
        "records": [*(record.data for record in effects.write), *records],
        "sent": [*effects.send, *sent],
        "sent when durable": [*effects.send_durable, *sent_when_durable],
        "committed": [*effects.apply, *committed],
        "replies": effects.reply,
        **state_of(core, set()),
    }


def count_accepted(build, node, step, frames):
    """Offer each (sender, messages) to `step` in the state that `build` returns, and compare the outcomes.

    `step` uses the rules as a node does, and returns None or the keyword arguments of `outcome`.
    """
    cluster, accepted = build(), 0
    now_ns, untouched = cluster.now_ns + 1000, state_of(cluster[node], set())
    assert is_stable(cluster[node])
    for sender, messages in frames(cluster[node]):
        fast = cluster[node]
        if (output := step(fast, now_ns, sender, *messages)) is None:
            continue
        general = build()[node]
        for message in messages:
            general.receive(now_ns, sender, message)
        # The node's steps do not end a turn, so the rule must leave nothing else for its end.
        effects, fast.effects = fast.effects, type(fast.effects)()
        fast.disk.effects = fast.effects
        seen = outcome(fast, effects, **output)
        assert seen == outcome(general, general.take(now_ns)), (sender, messages)
        assert is_stable(fast), (sender, messages)
        cluster, accepted = build(), accepted + 1
    assert state_of(cluster[node], set()) == untouched
    return accepted


# -- followers


def follower_behind_by(uncommitted):
    cluster = group()
    log = cluster[FOLLOWER].log
    entries = [Entry(log.last_term, COMMAND, b"earlier")] * uncommitted
    cluster.receive(FOLLOWER, LEADER, Append(log.last_term, log.last, log.last_term, log.commit, entries))
    cluster.sync(FOLLOWER)
    return cluster


def appends_near(core, previous):
    term, log = core.term, core.log
    bodies = [[Entry(term + offset, COMMAND, b"x")] for offset in NEAR]
    bodies += [[], bodies[1] * 2, [Entry(term, NOOP, b"")], [Entry(term, MEMBERS, encoded(core.members))]]
    return [
        Append(term + newer, previous + later, term + previous_newer, commit, entries)
        for newer, later, previous_newer in product(NEAR, repeat=3)
        for commit, entries in product(range(log.commit, previous + 4), bodies)
    ]


def follow_commit(core, leader_commit):
    return [
        core.log.commit_next()
        for _ in range(core.log.commit, core.as_follower.committable_index(leader_commit))
    ]


@pytest.mark.parametrize("uncommitted", [0, 1, 3])
def test_follower_stores_an_append_as_the_core_does(uncommitted):
    def step(core, now_ns, sender, message):
        if (record := StableFollower(core).on_append(sender, message)) is None:
            return None
        core.elections.on_leader_contact(now_ns)
        core.log.await_last()
        reply = Send(core.leader, AppendReply(core.term, core.log.matched))
        return {
            "records": [record],
            "sent_when_durable": [reply],
            "committed": follow_commit(core, message.commit),
        }

    def frames(core):
        return product(SENDERS, zip(appends_near(core, core.log.last)))

    assert count_accepted(partial(follower_behind_by, uncommitted), FOLLOWER, step, frames) == uncommitted + 1


@pytest.mark.parametrize("uncommitted", [0, 1, 3])
def test_follower_answers_a_heartbeat_as_the_core_does(uncommitted):
    def step(core, now_ns, sender, message):
        reply = StableFollower(core).on_heartbeat(now_ns, sender, message)
        sent = [Send(sender, reply)] if message.round else []
        return reply and {"sent": sent, "committed": follow_commit(core, message.commit)}

    def frames(core):
        for sender, newer, ahead, number, quiet in product(
            SENDERS, NEAR, range(-1, 4), (0, 7), (False, True)
        ):
            yield sender, [Heartbeat(core.term + newer, core.log.commit + ahead, number, quiet)]

    accepted = count_accepted(partial(follower_behind_by, uncommitted), FOLLOWER, step, frames)
    assert accepted == 10


# -- leaders


def commit_last(core, now_ns):
    committed = [core.log.commit_next()]
    core.rounds.announce_commit(now_ns, False)
    return {"committed": committed}


def count_reply(core, now_ns, sender, message):
    commits = StableLeader(core).on_append_reply(now_ns, sender, message)
    return None if commits is None else commit_last(core, now_ns) if commits else {}


@pytest.mark.parametrize(("voters", "learners"), SHAPES)
def test_leader_commits_with_the_last_copy_that_a_majority_of_voters_needs(voters, learners):
    everyone = range(1, voters + learners + 1)
    for order in (everyone, everyone[::-1]):
        core, durable = group(voters, learners)[LEADER], set()
        rules = StableLeader(core)
        rules.append(0, b"x")
        for node in order:
            assert not rules.can_append()
            if node == LEADER:
                core.log.all_persisted()
                commits = core.as_leader.committable_index()
            else:
                commits = rules.on_append_reply(0, node, AppendReply(core.term, core.log.last))
            durable.add(node)
            assert bool(commits) == (2 * len(durable & set(core.members.voters)) > voters), durable
            if commits:
                break


def leader_waiting(is_own_copy_durable):
    """Return four voters and a learner. Nodes 2 and 5 have two entries in flight, and node 3 has none."""
    cluster = group(4, 1)
    cluster.partition((1, 3, 4))
    cluster.propose(LEADER)
    cluster.settle()
    cluster.propose(LEADER)
    cluster.receive(LEADER, 3, AppendReply(cluster[LEADER].term, cluster[LEADER].log.last))
    if is_own_copy_durable:
        cluster.sync(LEADER)
    return cluster


@pytest.mark.parametrize("is_own_copy_durable", [False, True])
def test_leader_counts_an_append_reply_as_the_core_does(is_own_copy_durable):
    def frames(core):
        for sender, newer, ahead, rejected in product((*range(1, 6), STRANGER), NEAR, range(-3, 3), (0, 1)):
            yield sender, [AppendReply(core.term + newer, core.log.last + ahead, rejected * core.log.last)]

    assert count_accepted(partial(leader_waiting, is_own_copy_durable), LEADER, count_reply, frames) == 5


def test_reply_that_is_not_needed_any_more_commits_nothing():
    cluster = group()
    cluster.partition((1, 3))
    cluster.propose(LEADER)
    cluster.settle()
    core = cluster[LEADER]
    assert StableLeader(core).on_append_reply(0, FOLLOWER, AppendReply(core.term, core.log.last)) == 0
    assert not core.as_leader.committable_index()


def test_leader_counts_a_heartbeat_reply_as_the_core_does():
    def build():
        cluster = group(2, 1)
        cluster.read(LEADER)
        return cluster

    def step(core, now_ns, sender, message):
        return StableLeader(core).on_heartbeat_reply(now_ns, sender, message) and {}

    def frames(core):
        for sender, newer, later, ahead, quiet in product(
            (1, 2, 3, STRANGER), NEAR, (-1, 0), (-1, 0), (False, True)
        ):
            reply = HeartbeatReply(core.term + newer, core.rounds.round + later, core.log.last + ahead, quiet)
            yield sender, [reply]

    assert count_accepted(build, LEADER, step, frames) == 4


@pytest.mark.parametrize("window", [1, 2, 64])
def test_leader_appends_as_the_core_does_until_a_followers_window_is_full(window):
    clusters = [group(max_inflight_messages=window) for _ in range(2)]
    for cluster in clusters:
        cluster.partition((1, 3))
        cluster.propose(LEADER)
        cluster.settle()
    fast, general, now_ns = clusters[0][LEADER], clusters[1][LEADER], clusters[0].now_ns + 1000
    general.propose(now_ns, 0, b"x")
    expected = general.take(now_ns)
    expected.reply.clear()
    assert StableLeader(fast).can_append() == (len(expected.send) == 2) == (window > 1)
    if window > 1:
        record, message = StableLeader(fast).append(now_ns, b"x")
        fast.log.await_last()
        sent = [Send(peer, message) for peer in (2, 3)]
        assert outcome(fast, fast.effects, [record], sent) == outcome(general, expected)


@pytest.mark.parametrize("readers", [(), (LEADER,), (FOLLOWER,)])
def test_leader_starts_one_read_round_at_a_time_as_the_core_does(readers):
    clusters = [group(4, 1), group(4, 1)]
    for cluster in clusters:
        cluster.propose(LEADER)
        cluster.settle()  # The commit notice is now due in 2 ms.
    fast, general = (cluster[LEADER] for cluster in clusters)
    for request in (1, 2):
        now_ns = clusters[0].now_ns + request * MS
        for core, reader in product((fast, general), readers):
            if reader == LEADER:
                core.read(now_ns, request)
            else:
                core.receive(now_ns, reader, ReadIndex(core.term, request))
        StableLeader(fast).send_read_round(now_ns)
        general.as_leader.end_turn(now_ns)
        assert outcome(fast, fast.effects) == outcome(general, general.effects)


# -- stability


def append_without_sync(cluster):
    """Have the follower accept the first entry of a new term, which is not durable yet."""
    term, log = cluster[FOLLOWER].term, cluster[FOLLOWER].log
    cluster.receive(FOLLOWER, DEPOSED, Append(term + 1, log.last, term, 0, [Entry(term + 1, NOOP, b"")]))


def hear_of_new_term(cluster):
    cluster.receive(FOLLOWER, DEPOSED, Heartbeat(cluster[FOLLOWER].term + 1, 0, 0))
    cluster.sync(FOLLOWER)


def restart_with_unmatched_entry(cluster):
    cluster.propose(LEADER)
    cluster.settle()
    cluster.crash(FOLLOWER)
    cluster.restart(FOLLOWER)
    cluster.receive(FOLLOWER, LEADER, Heartbeat(cluster[LEADER].term, 0, 0))


def receive_new_members(cluster):
    cluster.administer(LEADER, RemoveMember(DEPOSED))
    cluster.settle(disks=())


def fill_window(cluster):
    cluster.partition((1, 3))
    for _ in range(3):
        cluster.propose(LEADER)
        cluster.settle()


def probe_follower(cluster):
    cluster.receive(LEADER, FOLLOWER, HeartbeatReply(cluster[LEADER].term, 0, 0))


def propose_to_quiesce(cluster):
    cluster.partition((1, 3))
    assert cluster.run(5_000 * MS, lambda: cluster[LEADER].quiescence.proposal_round)


def lose_leader(cluster):
    cluster[FOLLOWER].peer_lost(cluster.now_ns, LEADER)
    cluster.turn(FOLLOWER)


DISTURBANCES = {
    "output is pending": (LEADER, lambda cluster: cluster[LEADER].read(cluster.now_ns, 1)),
    "the group has quiesced": (FOLLOWER, lambda cluster: cluster.run(5_000 * MS)),
    "the group is about to quiesce": (LEADER, propose_to_quiesce),
    "the term has no entry": (FOLLOWER, hear_of_new_term),
    "the term is not durable": (FOLLOWER, append_without_sync),
    "the members are changing": (FOLLOWER, receive_new_members),
    "the leader is lost": (FOLLOWER, lose_leader),
    "the log is not known to match": (FOLLOWER, restart_with_unmatched_entry),
    "a snapshot is being installed": (
        FOLLOWER,
        lambda cluster: setattr(cluster[2].incoming, "installing", 9),
    ),
    "an election has begun": (FOLLOWER, lambda cluster: cluster.campaign(FOLLOWER)),
    "two entries are uncommitted": (LEADER, lambda cluster: [cluster.propose(LEADER) for _ in range(2)]),
    "leadership is being transferred": (LEADER, lambda cluster: cluster.administer(1, TransferLeadership(2))),
    "a follower is being probed": (LEADER, probe_follower),
    "a follower is catching up": (LEADER, fill_window),
}


@pytest.mark.parametrize("reason", DISTURBANCES)
def test_replica_is_not_stable_when(reason):
    node, disturb = DISTURBANCES[reason]
    cluster = group(silent=set(), max_inflight_messages=2)
    assert is_stable(cluster[node])
    disturb(cluster)
    assert not is_stable(cluster[node])


def test_new_leader_is_not_stable_until_its_first_entry_is_committed():
    cluster = group()
    cluster.administer(LEADER, TransferLeadership(FOLLOWER))
    core = cluster[FOLLOWER]
    while core.leader != FOLLOWER:
        cluster.deliver(cluster.network.pop(0))
        for node in cluster.nodes:
            cluster.sync(node)
    for node in (LEADER, DEPOSED):
        cluster.receive(FOLLOWER, node, AppendReply(core.term, core.log.commit))
    assert [peer.state for peer in core.followers.peers] == [REPLICATE] * 2
    assert not is_stable(core)
    cluster.settle()
    assert is_stable(core)
