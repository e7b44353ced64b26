"""The `unexplained` check accepts a symptom only with a cause of its kind, place and time."""

from functools import partial

import pytest
from msgspec.structs import replace

from comity.simulator.generate import run_case
from comity.simulator.settings import Case, Fault, Settings
from comity.simulator.simulation import Simulation
from comity.simulator.workloads.clients import encode_command
from comity.store.machine.migration_cursor import OVERFLOWED, REPLACED
from comity.units import MILLISECOND_NS as MS
from comity_selftest.causes.conversation import Conversation
from comity_selftest.causes.timeline import Cause
from comity_selftest.causes.watch import Watch

NO_QUORUM = b"-CLUSTERDOWN no quorum: nothing was done\r\n"
CONFLICT = b"-TRYAGAIN the transaction kept conflicting with other transactions\r\n"
LEADER, FOLLOWER, OTHER = 1, 2, 3
QUIET = Case(seed=1, nodes=3, duration_ms=1000, settings=Settings(listeners=False), is_strict=True)


def verdict_on(reply, faults=(), after_ms=100, waits_ms=0, amount=5, case=QUIET, command=("GET", "k")):
    """Return the verdict if `FOLLOWER` gives this reply, or closes the connection, some time after faults."""
    simulation = Simulation(case)
    watch, cluster, world = Watch(simulation), simulation.cluster, simulation.world
    for process in cluster.processes.values():
        process.boot()
    world.run_until(800 * MS)
    assert cluster.leader().number == LEADER
    for kind, *nodes in faults:
        simulation.nemesis.inject(
            Fault(at_ms=0, kind=kind, nodes=tuple(nodes), duration_ms=200, amount=amount)
        )
    world.run_until(world.now_ns + after_ms * MS)
    connection, stale_generation = cluster.new_connection(None), -1
    cluster.send_bytes(cluster.processes[FOLLOWER], stale_generation, connection, encode_command(*command))
    world.run_until(world.now_ns + waits_ms * MS)
    if reply is None:
        cluster.close_connection(connection)
    else:
        cluster.send_reply(connection, reply)
    return watch.verdict()


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("reply", "waits_ms"), [(NO_QUORUM, 0), (None, 0), (b"+OK\r\n", 1100)])
@pytest.mark.parametrize(
    ("faults", "is_explained"),
    [
        ([], False),
        ([("crash", OTHER)], False),
        ([("isolate", OTHER)], False),
        ([("freeze-links", FOLLOWER, OTHER)], False),
        ([("freeze-links", FOLLOWER, LEADER)], True),
        ([("pause", LEADER)], True),
        ([("slow-disk", FOLLOWER)], True),
    ],
)
def test_outage_needs_a_fault_of_the_node_or_its_leader(reply, waits_ms, faults, is_explained):
    assert (verdict_on(reply, faults, waits_ms=waits_ms) is None) == is_explained


def test_short_script_explains_only_busy():
    busy, script = b"-BUSY comity is busy running a script\r\n", ("EVAL", "return 1", "0")
    assert verdict_on(busy, command=script) is None
    assert verdict_on(busy).kind == verdict_on(CONFLICT, command=script).kind == "unexplained"


@pytest.mark.parametrize(("waits_ms", "is_explained"), [(400, False), (600, True), (1100, False)])
def test_short_deadline_explains_a_conflict_that_reaches_it_and_is_not_slow(waits_ms, is_explained):
    case = replace(QUIET, settings=replace(QUIET.settings, bounds={"request_deadline_ns": 500 * MS}))
    assert (verdict_on(CONFLICT, waits_ms=waits_ms, case=case) is None) == is_explained


def test_cause_expires():
    assert verdict_on(NO_QUORUM, [("pause", LEADER)], after_ms=2500).kind == "unexplained"


@pytest.mark.parametrize("fault", [("slow-disk", FOLLOWER), ("slow-link", FOLLOWER, LEADER)])
def test_slowness_lasts_until_what_it_has_slowed_is_done(fault):
    assert verdict_on(NO_QUORUM, [fault], after_ms=2500, amount=9999) is None
    assert verdict_on(NO_QUORUM, [fault], after_ms=2500).kind == "unexplained"


def test_cause_must_be_of_the_right_kind():
    full = b"-MISCONF this node cannot write to its disk\r\n"
    assert verdict_on(full, [("full-disk", FOLLOWER)]) is None
    assert "GET k got the error 'MISCONF" in verdict_on(full, [("pause", LEADER)]).detail
    assert verdict_on(b"-ERR internal error\r\n", [("crash-all",)], after_ms=300) is not None
    assert verdict_on(b"-WRONGTYPE Operation against a key\r\n") is None


def test_refused_message_fails_only_a_strict_case():
    def attach(simulation):
        process = simulation.cluster.processes[FOLLOWER]
        simulation.world.at(
            500 * MS, lambda: process.host.context.log_event("peer message refused", why="a bug")
        )

    strict, lenient = run_case(QUIET, attach), run_case(replace(QUIET, is_strict=False), attach)
    assert (strict.violation.kind, lenient.violation) == ("unexplained", None)
    assert "a bug" in strict.violation.detail
    assert strict.trace_hash == lenient.trace_hash


def test_replies_meet_their_requests_across_chunks_and_pushes():
    conversation = Conversation(1)
    sent = encode_command("GET", "a") + encode_command("BLPOP", "b", 0)
    conversation.on_sent(sent[:-5], 1)
    conversation.on_sent(sent[-5:], 2)
    received = [*conversation.on_received(b">1\r\n+push\r\n:1\r\n:"), *conversation.on_received(b"2\r\n")]
    assert [(each.name, each.sent_ns, each.may_block, reply) for each, reply in received] == [
        (b"GET", 1, False, 1),
        (b"BLPOP", 2, True, 2),
    ]


@pytest.mark.parametrize(("reorder", "is_explained"), [(0.0, False), (0.1, True)])
def test_reordered_frames_explain_a_late_decision(reorder, is_explained):
    def attach(simulation):
        simulation.world.at(1300 * MS, simulation.cluster.on_log_event, LEADER, "transaction left undecided")

    case = replace(QUIET, settings=replace(QUIET.settings, reorder=reorder))
    assert (run_case(case, attach).violation is None) == is_explained


@pytest.mark.parametrize(("reason", "is_explained"), [("INDETERMINATE no answer", True), ("other", False)])
def test_cause_of_a_timeout_may_be_as_old_as_its_request(reason, is_explained):
    def attach(simulation):
        restart = partial(simulation.cluster.on_log_event, LEADER, "move begins anew", reason=reason)
        simulation.world.at(4000 * MS, restart)

    case = replace(QUIET, duration_ms=4000, faults=(Fault(at_ms=0, kind="pause", nodes=(OTHER,)),))
    assert (run_case(case, attach).violation is None) == is_explained


@pytest.mark.parametrize(("lead", "is_explained"), [(0, False), (1, True)])
def test_slow_disk_of_a_candidate_for_a_later_term_explains_an_election(lead, is_explained):
    simulation = Simulation(QUIET)
    watch, cluster = Watch(simulation), simulation.cluster
    for process in cluster.processes.values():
        process.boot()
    simulation.world.run_until(800 * MS)
    elect = partial(cluster.on_log_event, LEADER, "keyspace has a leader", keyspace="default", leader=LEADER)
    term = cluster.processes[LEADER].host.router.default.core.term
    cluster.on_log_event(OTHER, "raft.role", group="default", role="CANDIDATE", term=term - 1 + lead)
    elect()
    watch.findings.clear()
    simulation.nemesis.inject(Fault(at_ms=0, kind="slow-disk", nodes=(OTHER,), duration_ms=2000, amount=2))
    simulation.world.run_until(2500 * MS)
    elect()
    assert (watch.verdict() is None) == is_explained


@pytest.mark.parametrize(
    ("reason", "restarts_ms", "is_explained"),
    [(REPLACED, [3000], True), (REPLACED, [1600, 3000], False), (OVERFLOWED, [3000], False)],
)
def test_flush_explains_the_end_of_the_copy_that_it_has_spoiled(reason, restarts_ms, is_explained):
    simulation = Simulation(QUIET)
    watch, world = Watch(simulation), simulation.world
    world.run_until(900 * MS)
    watch.sources.timeline.update(Cause.MIGRATION, (), True)
    world.run_until(1000 * MS)
    watch.sources.timeline.add(Cause.FLUSH)
    for at_ms in restarts_ms:
        world.run_until(at_ms * MS)
        simulation.cluster.on_log_event(LEADER, "move begins anew", keyspace="t", reason=reason)
    assert (watch.verdict() is None) == is_explained
