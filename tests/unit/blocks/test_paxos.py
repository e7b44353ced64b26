"""The Paxos roles agree on one value whatever the network does. `comity explore synod` covers every order."""

import copy
import json
import pickle
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from comity.blocks import PaxosAcceptor, PaxosLearner, PaxosProposer

IDS = [0, "1", "a", -7, "é\n", 1 << 70]
VALUES = [None, False, 0, "", [1, {"a": None}], 2.5]


def volatile(name, state=None, save=None):
    return PaxosAcceptor(name, state=state, save=save)


def carried(value):
    return json.loads(json.dumps(value))


def run_with_faults(seed):
    """Check each step against the definitions, and return whether a value was chosen."""
    rng = random.Random(seed)
    ids, names = rng.sample(IDS, rng.randint(1, 5)), rng.sample(IDS, 3)
    disk, network, ballots, wishes, votes, heard = {}, [], [], set(), {}, {}

    def start(kind, name, *arguments):
        def save(state):
            disk[kind, name] = carried(state)

        if kind is PaxosProposer and seed % 2:  # It restarts without any state.
            return kind(name, *arguments)
        return kind(name, *arguments, state=disk.get((kind, name)), save=save)

    def chosen(voters):
        return {value for (_, value), some in voters.items() if 2 * len(some & set(ids)) > len(ids)}

    acceptors = {name: start(PaxosAcceptor, name) for name in [*ids, "stranger"]}
    proposers = {name: start(PaxosProposer, name, ids) for name in names}
    learner = PaxosLearner(ids)
    for _ in range(200):
        draw, name = rng.random(), rng.choice(names)
        if draw < 0.05 or not network:
            prepare = proposers[name].prepare()
            assert prepare["ballot"] not in ballots
            ballots.append(prepare["ballot"])
            network += [(target, prepare) for target in acceptors]
        elif draw < 0.07:
            proposers[name] = start(PaxosProposer, name, ids)
        elif draw < 0.15:
            name = rng.choice(ids)
            acceptors[name] = start(PaxosAcceptor, name)
        else:
            at = rng.randrange(len(network))
            target, message = network[at] if rng.random() < 0.3 else network.pop(at)
            if target is not None:
                network.append((None, message := acceptors[target].receive(carried(message))))
            elif proposers[message["ballot"][1]].receive(carried(message)):
                wishes.add(json.dumps(wish := rng.choice(VALUES)))
                accept = proposers[message["ballot"][1]].accept(wish)
                network += [(target, accept) for target in acceptors]
            if message["type"] == "accepted":
                vote = (tuple(message["ballot"]), json.dumps(message["value"]))
                (heard if target is None else votes).setdefault(vote, set()).add(message["acceptor"])
            if target is None:
                learner.receive(carried(message))
            assert len(chosen(votes)) <= 1
            assert chosen(votes) <= wishes
            assert chosen(heard) == ({json.dumps(learner.value)} if learner.decided else set())
    return learner.decided


@pytest.mark.slow
def test_random_schedules_choose_at_most_one_value():
    assert sum(map(run_with_faults, range(200))) > 100


def decide(proposer, acceptors, value):
    learner, prepare = PaxosLearner(range(3)), proposer.prepare()
    if [proposer.receive(each.receive(prepare)) for each in acceptors][-1]:
        accept = proposer.accept(value)
        for each in acceptors:
            learner.receive(each.receive(accept))
    return learner


def test_proposer_outbids_a_rival_after_one_rejection_and_adopts_none():
    acceptors = [volatile(each) for each in range(3)]
    rival = PaxosProposer("rival", range(3), state={"proposer": "rival", "round": 1 << 50})
    assert decide(rival, acceptors, None).value is None
    late = PaxosProposer("late", range(3))
    with pytest.raises(LookupError):
        _ = decide(late, acceptors, "mine").value
    assert decide(late, acceptors, "mine").value is None


def test_proposer_that_restarts_without_state_counts_no_earlier_promise():
    acceptor = volatile("a")
    delayed = acceptor.receive(PaxosProposer("p", ["a"]).prepare())
    restarted = PaxosProposer("p", ["a"])
    restarted.prepare()
    assert not restarted.receive(delayed)


def test_repeated_stale_and_foreign_promises_do_not_count():
    proposer, (a, b, stranger) = PaxosProposer("p", ["a", "b", "c"]), map(volatile, "abz")
    stale = b.receive(proposer.prepare())
    prepare = proposer.prepare()
    for reply in (a.receive(prepare), a.receive(prepare), stale, stranger.receive(prepare)):
        assert not proposer.receive(reply)
    with pytest.raises(RuntimeError, match="1 of 3"):
        proposer.accept("early")
    assert proposer.receive(b.receive(prepare))
    value = ["first"]
    proposer.accept(value)["value"].append("changed")
    value.clear()
    assert proposer.accept("second")["value"] == ["first"]


def test_failed_save_gives_no_message_and_is_tried_again():
    def save(state):
        raise OSError("disk full")

    acceptor, prepare = volatile("a", save=save), PaxosProposer("p", ["a"]).prepare()
    for call in (
        lambda: acceptor.receive(prepare),
        PaxosProposer("p", ["a"], state=None, save=save).prepare,
    ) * 2:
        with pytest.raises(OSError, match="disk full"):
            call()


@pytest.mark.parametrize("clone", [copy.copy, copy.deepcopy, lambda role: pickle.loads(pickle.dumps(role))])
def test_copy_continues_independently(clone):
    proposer, acceptor, learner = PaxosProposer("p", [1]), volatile(1), PaxosLearner([1])
    promise, twin = acceptor.receive(prepare := proposer.prepare()), clone(proposer)
    assert twin.receive(promise)
    with pytest.raises(RuntimeError):
        proposer.accept(5)
    assert clone(learner).receive(clone(acceptor).receive(twin.accept(5)))
    assert repr([acceptor, learner]) == (
        f"[<PaxosAcceptor 1: promised {prepare['ballot']}, accepted None>, <PaxosLearner: undecided>]"
    )


def test_threads_share_acceptors():
    saved = []
    acceptors = [volatile(each, save=saved.append) for each in range(3)]
    with ThreadPoolExecutor(8) as pool:
        learners = list(pool.map(lambda n: decide(PaxosProposer(n, range(3)), acceptors, n), range(32)))
    assert len({each.value for each in learners if each.decided}) == 1
    assert {state["acceptor"]: state for state in saved} == {n: acceptors[n].state() for n in range(3)}


async def save_later(state):
    pass


WRONG = {
    "must remember its votes": lambda: PaxosAcceptor("a"),
    "state=LAST_SAVED_OR_NONE": lambda: PaxosAcceptor("a", save=print),
    "save=FUNCTION": lambda: PaxosAcceptor("a", state=volatile("a").state()),
    "also needs state": lambda: PaxosProposer("p", ["a"], save=print),
    "string or an integer": lambda: volatile(True),
    "proposer_id must be": lambda: PaxosProposer(["a"], "p"),
    "not a single string": lambda: PaxosLearner("abc"),
    "must be a collection": lambda: PaxosLearner(3),
    "at least one": lambda: PaxosLearner([]),
    "none twice": lambda: PaxosProposer("p", [1, "1", 2]),
    "belongs to 'a'": lambda: volatile("b", state=volatile("a").state()),
    "an acceptor's state": lambda: volatile("a", state={}),
    "save must be": lambda: volatile("a", save=save_later),
    "as a dict": lambda: volatile("a").receive("PREPARE 1"),
    "prepare or accept": lambda: volatile("a").receive({"type": "prepare", "ballot": [0, "p"]}),
    "acceptor's reply": lambda: PaxosLearner([1]).receive(PaxosProposer("p", [1]).prepare()),
    "strings as keys": lambda: PaxosProposer("p", [1]).accept({1: (2,)}),
    "cannot hold nan": lambda: PaxosProposer("p", [1]).accept(float("nan")),
}


@pytest.mark.parametrize("message", WRONG)
def test_wrong_argument_is_rejected(message):
    with pytest.raises((TypeError, ValueError), match=message):
        WRONG[message]()


def test_no_message_is_returned_if_save_only_starts_to_save():
    def save(state):
        return save_later(state)

    with pytest.raises(TypeError, match="durable"):
        PaxosProposer("ada", ["a"], state=None, save=save).prepare()
    acceptor = volatile("a", save=save)
    with pytest.raises(TypeError, match="durable"):
        acceptor.receive(PaxosProposer("ada", ["a"]).prepare())
    assert acceptor.state()["promised"] is None
