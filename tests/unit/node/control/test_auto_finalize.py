"""An upgrade finalizes itself after a day of running time, which these tests shorten to a few minutes."""

import random

import pytest
from tests.support.memory_client import OK
from tests.support.upgraded_cluster import NEW, OLD, STORE_S, WAIT_S, Upgraded, short_day  # noqa: F401

from comity.keyspaces import upgrades
from comity.node.runtime.messages.backup import EXPORT_RUN, Progress, export_progress
from comity.units import DAY_S, SECOND_NS
from comity.version import __version__

pytestmark = pytest.mark.slow

SLACK_S = STORE_S + 15
"""What one disturbance may cost: the part that was not stored, and three ticks."""


class Story:
    """Random events, and a model that gives bounds for the running time."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.cluster = Upgraded(self.rng.choice([1, 3, 3]))
        self.is_held = self.is_standby_old = False
        self.most_s, self.least_s = 1.0, -SLACK_S
        self.events = []

    def node(self):
        return self.rng.choice(sorted(self.cluster.hosts))

    def run(self, seconds):
        """Let all members run the new release. Stop at the finalization, which must be allowed."""
        cluster = self.cluster
        for _ in range(seconds):
            if not self.is_held:
                self.most_s, self.least_s = self.most_s + 1, self.least_s + 1
            may_finalize = not (self.is_held or self.is_standby_old)
            if cluster.finalizes_within(1):
                assert may_finalize, self.events
                assert self.most_s >= WAIT_S, self.events
                return
            assert not may_finalize or self.least_s < WAIT_S, self.events

    def stand_still(self, seconds):
        assert not self.cluster.finalizes_within(seconds), self.events

    def disturbed(self):
        self.least_s = min(self.least_s, WAIT_S) - SLACK_S

    def begin_anew(self):
        self.most_s, self.least_s = 1.0, -SLACK_S

    def restart(self, node=0):
        began_ns = self.cluster.now_ns
        self.cluster.restart(node or self.node(), NEW)
        self.most_s += (self.cluster.now_ns - began_ns) / SECOND_NS
        self.disturbed()
        self.run(6)  # A second start that no leader has seen might have been a rollback.

    def change_leader(self):
        self.restart(self.cluster.leader)

    def step_clock(self):
        self.cluster.wall_ms += self.rng.choice([-2, 2]) * DAY_S * 1000

    def pause_machines(self):
        self.cluster.now_ns += 2 * DAY_S * SECOND_NS
        self.cluster.wall_ms += 2 * DAY_S * 1000
        self.cluster.run(1)
        self.cluster.settle()
        self.most_s += 3
        self.disturbed()

    def stop_a_node(self):
        self.cluster.kill(node := self.node())
        self.stand_still(self.rng.choice([3, WAIT_S + SLACK_S]))
        self.cluster.formats = NEW
        self.cluster.start(node)
        self.cluster.settle()
        self.most_s += 3
        self.disturbed()
        self.run(6)

    def roll_back(self):
        """Roll back some or all nodes, perhaps too briefly for any leader to notice."""
        nodes = self.rng.sample(sorted(self.cluster.hosts), self.rng.randint(1, self.cluster.count))
        for node in nodes:
            self.cluster.restart(node, OLD)
        self.stand_still(self.rng.choice([0, 0, 20]))
        for node in nodes:
            self.cluster.restart(node, NEW)
        self.begin_anew()

    def put_off(self):
        verb = "RESUME" if self.is_held else self.rng.choice(["HOLD", "HOLD", "POSTPONE"])
        assert self.cluster.ask(f"COMITY.FINALIZE {verb}", self.node()) == OK
        self.is_held = verb == "HOLD"
        self.begin_anew()

    def report_standby(self):
        self.is_standby_old = not self.is_standby_old
        its_format = (OLD if self.is_standby_old else NEW).newest
        assert self.cluster.ask(f"COMITY.BACKUP STANDBY far {its_format}", self.node()) == OK
        self.disturbed()

    def play(self):
        disturbances = [self.restart, self.change_leader, self.step_clock, self.pause_machines]
        disturbances += [self.stop_a_node, self.roll_back, self.put_off, self.report_standby]
        for _ in range(8):
            self.run(self.rng.choice([1, 10, 30, 60]))
            if self.cluster.is_finalized:
                return
            event = self.rng.choice(disturbances)
            self.events.append((event.__name__, self.cluster.now_ns // SECOND_NS))
            event()
        if self.is_held or self.is_standby_old:
            self.run(WAIT_S + SLACK_S)
        for is_needed, event in ((self.is_held, self.put_off), (self.is_standby_old, self.report_standby)):
            if is_needed:
                event()
        if not self.cluster.is_finalized:
            self.run(int(WAIT_S - self.least_s) + 1)


@pytest.mark.ci_cases("0", "1", "2")
@pytest.mark.parametrize("seed", range(12))
def test_upgrade_finalizes_itself_but_never_early_under_a_hold_or_before_its_standby(seed):
    story = Story(seed)
    story.play()
    story.cluster.run(1000)
    for node, host in story.cluster.hosts.items():
        assert (host.context.format, story.cluster.upgrade(node)) == (NEW.newest, None)
        assert not host.metadata_group.catalogue.node_overrides


@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("count", [1, 3])
def test_rollback_that_no_leader_has_seen_begins_the_day_anew(count):
    cluster = Upgraded(count)
    assert not cluster.finalizes_within(WAIT_S - 10)
    cluster.restart(1, OLD)
    cluster.restart(1, NEW)
    assert not cluster.finalizes_within(WAIT_S - 1)
    assert cluster.finalizes_within(SLACK_S)


@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("count", [1, 3])
def test_time_stands_still_while_the_leader_is_down_and_continues_after_its_restart(count):
    cluster = Upgraded(count)
    assert not cluster.finalizes_within(WAIT_S - 20)
    cluster.kill(leader := cluster.leader)
    assert not cluster.finalizes_within(WAIT_S)
    cluster.start(leader)
    assert not cluster.finalizes_within(19)
    assert cluster.finalizes_within(SLACK_S + 10)


def test_status_counts_down_and_a_finalized_cluster_changes_nothing():
    cluster = Upgraded()
    cluster.run(45_000)
    assert all(WAIT_S - 45 <= cluster.upgrade(node).left_s <= WAIT_S - 25 for node in cluster.hosts)
    state, problems = cluster.verdict()
    assert state == "healthy"
    assert problems["upgrade-unfinalized"].endswith("it finalizes itself in 0 h 1 min of running time")
    assert cluster.finalizes_within(WAIT_S)
    version = cluster.hosts[cluster.leader].metadata_group.version
    assert cluster.ask(f"COMITY.BACKUP STANDBY far {OLD.newest}") == OK
    assert "is finalized" in cluster.ask("COMITY.FINALIZE HOLD")
    cluster.run(3000 * STORE_S)
    assert cluster.hosts[cluster.leader].metadata_group.version == version
    assert cluster.verdict() == ("healthy", {})


def test_hold_also_stops_the_command_and_is_no_setting():
    cluster = Upgraded()
    before = [cluster.ask(f"CONFIG {words}") for words in ("DESCRIBE", "HISTORY", "GET *")]
    assert cluster.ask("COMITY.FINALIZE hold") == OK
    assert [cluster.ask(f"CONFIG {words}") for words in ("DESCRIBE", "HISTORY", "GET *")] == before
    assert cluster.ask("COMITY.FINALIZE POSTPONE", 2) == OK
    assert "is on hold" in cluster.ask("COMITY.FINALIZE", 3)
    assert not cluster.finalizes_within(WAIT_S + SLACK_S)
    state, problems = cluster.verdict()
    assert (state, "on hold" in problems["upgrade-unfinalized"]) == ("healthy", True)
    assert cluster.ask("COMITY.FINALIZE RESUME") == OK
    assert cluster.ask("COMITY.FINALIZE") == NEW.newest


@pytest.mark.parametrize("words", ["NOW", "HOLD 1"])
def test_unknown_argument_finalizes_nothing(words):
    cluster = Upgraded(1)
    assert cluster.ask(f"COMITY.FINALIZE {words}") == "ERR syntax error"
    assert not cluster.finalizes_within(1)


@pytest.mark.ci_cases("2500", "5000")
@pytest.mark.parametrize("delay_ms", range(0, 10_000, 2500))
def test_hold_that_is_acknowledged_at_the_last_moment_wins(delay_ms):
    cluster = Upgraded()
    while cluster.upgrade().left_s:
        cluster.run(1000)
    cluster.run(delay_ms)
    is_held = cluster.ask("COMITY.FINALIZE HOLD", cluster.leader % 3 + 1) == OK
    assert cluster.finalizes_within(SLACK_S) != is_held


def test_upgrade_waits_for_a_backup_of_the_old_release_even_while_that_is_silent():
    cluster = Upgraded()
    assert cluster.ask("CONFIG SET comity-backup-run run") == OK
    cluster.read_log("run", Progress(version="0.8.0"))
    assert not cluster.finalizes_within(WAIT_S + SLACK_S)
    cluster.restart(cluster.leader, NEW)
    assert not cluster.finalizes_within(SLACK_S)
    assert "waits for the backup process" in cluster.verdict()[1]["upgrade-unfinalized"]
    cluster.read_log("run", Progress(version=__version__))
    assert cluster.finalizes_within(SLACK_S)


@pytest.mark.parametrize("reads_backup", [False, True])
def test_primary_waits_for_a_standby_that_does_not_report_even_after_its_reader_has_stopped(reads_backup):
    cluster = Upgraded()
    if reads_backup:
        assert cluster.ask("CONFIG SET comity-backup-run run") == OK
    read = (
        ("run", Progress(version=__version__, for_standby=True)) if reads_backup else (EXPORT_RUN, Progress())
    )
    assert not cluster.finalizes_within(3 * STORE_S, lambda: cluster.read_log(*read))
    assert cluster.ask(["CONFIG", "SET", "comity-backup-run", ""]) == OK
    assert not cluster.finalizes_within(WAIT_S + SLACK_S)
    state, problems = cluster.verdict()
    assert (state, "the standby's follower" in problems["upgrade-unfinalized"]) == ("degraded", True)
    assert cluster.ask(f"COMITY.BACKUP STANDBY far {OLD.newest}") == OK
    assert not cluster.finalizes_within(SLACK_S)
    assert cluster.upgrade().waits_for == "the standby to be upgraded and finalized"
    assert cluster.ask(f"COMITY.BACKUP STANDBY far {NEW.newest}") == OK
    assert cluster.finalizes_within(SLACK_S)


def test_export_of_the_new_release_delays_nothing():
    cluster = Upgraded(1)
    assert cluster.finalizes_within(WAIT_S + SLACK_S, lambda: cluster.read_log(EXPORT_RUN, export_progress()))


def test_standby_does_not_wait_for_the_cluster_that_may_follow_it_after_a_cutover():
    cluster = Upgraded(1)
    for command in (
        "CONFIG SET comity-backup-run run",
        "COMITY.WRITES BLOCK",
        "COMITY.WRITES CLAIM token url",
    ):
        assert cluster.ask(command) == OK
    cluster.read_log("run", Progress(version=__version__, for_standby=True))
    assert cluster.finalizes_within(WAIT_S + SLACK_S)


def test_standbys_beyond_the_limit_count_as_unknown():
    cluster = Upgraded(1)
    for number in range(2 * upgrades.MAX_STANDBYS):
        assert cluster.ask(f"COMITY.BACKUP STANDBY far{number} {NEW.newest}") == OK
    standbys = upgrades.state_of(cluster.hosts[1].metadata_group.catalogue).standbys
    assert (len(standbys), standbys[upgrades.UNKNOWN_STANDBY]) == (upgrades.MAX_STANDBYS + 1, 0)
    assert "not the identity" in cluster.ask(f"COMITY.BACKUP STANDBY {'x' * 65} 1")
