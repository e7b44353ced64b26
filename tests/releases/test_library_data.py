"""Today's library opens what the library of each release stored. See fixtures/README.md."""

from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest
from tests.releases.old_sources import RELEASES, SEVENTH
from tests.releases.stored_data import each_fixture
from tests.support.ledgers import Ledger
from tools.fixtures.archive import FIXTURES, manifest_of, unpack
from tools.fixtures.library import CHANGES, CONTAINER_CALLS, Journal, add_values, describe

import comity
from comity import blocks
from comity.blocks.replicated.driver import Driver


@pytest.fixture(autouse=True)
def crashed_copies_are_known(monkeypatch):
    """The copies in a fixture ran on another machine, so each would count for 15 s more."""
    has_exited, boot = Driver.has_exited, Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    monkeypatch.setattr(
        Driver, "has_exited", lambda self, join: not join.process.startswith(boot) or has_exited(self, join)
    )


@pytest.mark.slow
def test_fixture_of_object_format_1_has_each_stage_of_a_log(tmp_path):
    names = unpack(FIXTURES / "48b2b363/library", tmp_path)["objects"]
    with comity.open(tmp_path / "store") as store:
        logs = {name: store.execute("XRANGE", name, "-", "+") for name in names}
    kinds = {name: [msgspec.msgpack.decode(each)[0] for _, (_, each) in log] for name, log in logs.items()}
    assert kinds["calls"] == kinds["snapshot-and-calls"][-8:] == ["snapshot", *["batch"] * 7]
    assert not logs["snapshot-and-calls"][0][0].endswith(b"-0")
    assert (kinds["snapshot"][-1], kinds["voting"][-1]) == ("snapshot", "vote")
    assert logs["repeated-call"][-1][1] == logs["repeated-call"][-2][1]


def calls_of_another_python(store, name):
    """Python 3.11 has left calls outside the snapshots, and other bytecode counts as changed code."""
    return int(store.execute("XREVRANGE", name, "+", "-", "COUNT", 1)[0][0].split(b"-")[1])


@pytest.mark.slow
@each_fixture("library")
def test_replicated_objects_keep_every_call_through_a_write_an_upgrade_and_reopening(fixture, tmp_path):
    added = unpack(fixture, tmp_path)["objects"]
    models = {name: Journal() for name in added}
    for name, model in models.items():
        add_values(model, added[name])
    for upgrades in False, True, False:
        with comity.open(tmp_path / "store") as store:
            for name, model in models.items():
                options = {"create": False, "accept_history": calls_of_another_python(store, name)}
                copy, other = (blocks.ReplicatedObject(Journal, store, name, **options) for _ in range(2))
                with copy as journal, other as second:
                    assert journal.add("new") == model.add("new")
                    # Unlike `==`, this compares types and order.
                    assert repr(journal.entries) == repr(second.entries) == repr(model.entries), name
                    for given, (value, _) in zip(added[name], journal.entries, strict=False):
                        assert given != "shared" or value[0] is value[1]
                    if upgrades:
                        copy.upgrade()


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES[RELEASES.index(SEVENTH) :])
def test_replicated_containers_replay_their_calls(release, tmp_path):
    stored = unpack(FIXTURES / release / "library", tmp_path)["containers"]
    with comity.open(tmp_path / "store") as store:
        for kind in CONTAINER_CALLS:
            with blocks.ReplicatedObject(kind, store, kind.__name__, create=False) as container:
                assert repr(kind(container)) == stored[kind.__name__]


@pytest.mark.parametrize("kind", ["file", pytest.param("cluster", marks=pytest.mark.slow)])
@each_fixture("library")
def test_decision_log_settles_the_transactions_in_doubt_and_takes_new_ones(fixture, kind, tmp_path):
    ids = unpack(fixture, tmp_path)["decisions"][kind]
    east = Ledger()
    east.prepared = [ids["committed"], ids["aborted"]]
    with ExitStack() as stack:
        if kind == "file":
            log = stack.enter_context(blocks.FileDecisionLog(tmp_path / "decisions"))
        else:
            log = blocks.ClusterDecisionLog(stack.enter_context(comity.open(tmp_path / "store")), "decisions")
        recovery = blocks.TwoPhaseCoordinator({"east": east}, log).recover()
        assert (recovery.committed, recovery.missing) == ((ids["committed"],), ("west",))
        with blocks.TwoPhaseCoordinator({"east": east}, log).transaction() as new:
            pass
    assert (east.committed, east.aborted) == ([ids["committed"], new.id], [ids["aborted"]])


@pytest.mark.parametrize("kind", CHANGES)
@each_fixture("library")
def test_crdt_state_keeps_its_value_and_supersedes_earlier_states(fixture, kind):
    stored = manifest_of(fixture)["crdts"][kind]
    restarted, other = getattr(blocks, kind)(7), getattr(blocks, kind)("lisbon")
    for state in stored["state"], *stored["earlier"]:
        restarted.merge(bytes.fromhex(state))
        assert describe(restarted.value) == stored["value"]
    for state in stored["earlier"]:
        other.merge(bytes.fromhex(state))
    assert describe(other.value) == stored["value"]
    method, *arguments = CHANGES[kind][0]
    getattr(restarted, method)(*arguments)
    other.merge(restarted.state())
    assert describe(other.value) == describe(restarted.value) != stored["value"]


@each_fixture("library")
def test_paxos_roles_keep_the_chosen_value_and_use_a_new_ballot(fixture):
    stored = manifest_of(fixture)["paxos"]
    proposer = blocks.PaxosProposer("p", ["a"], state=stored["proposer"])
    acceptor = blocks.PaxosAcceptor("a", state=stored["acceptor"], save=None)
    assert proposer.receive(acceptor.receive(proposer.prepare()))
    accept = proposer.accept("another")
    assert accept["value"] == stored["accepted"]["value"]
    assert accept["ballot"][0] > stored["accepted"]["ballot"][0]
