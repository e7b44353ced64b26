"""Failure detectors in virtual time: detection time, false positives and message cost."""

import os
import subprocess
import sys

import msgspec
import pytest

from comity.detectors import Status
from comity.measure.detectors import (
    CONTENDERS,
    CRASH,
    LOSS,
    PAUSES,
    SLOW,
    Contender,
    DetectorCluster,
    Links,
    Quantiles,
    Scenario,
    StatusChange,
    detections,
    false_positives,
    markdown,
    measure,
    plot,
    traffic,
)
from comity.measure.detectors.report import format_number
from comity.measure.detectors.scenarios import skip_window

SECOND = 1_000_000_000
HEARTBEAT, PHI, PLAIN, LIFEGUARD = CONTENDERS
every = pytest.mark.parametrize("contender", CONTENDERS, ids=lambda contender: contender.name)


@pytest.mark.slow_after_first
@every
@pytest.mark.parametrize("nodes", [3, 12])
def test_every_member_detects_crash(contender: Contender, nodes: int) -> None:
    for seed in range(3):
        for first, everyone in detections(contender, CRASH, nodes, 60 * SECOND, seed):
            assert first is not None
            assert everyone is not None
            assert 0 < first <= everyone < 25 * SECOND


@pytest.mark.slow_after_first
@every
def test_detector_invariants_hold_in_every_scenario(contender: Contender) -> None:
    for scenario in (CRASH, LOSS, PAUSES, SLOW):
        DetectorCluster(contender, scenario, 7, 40 * SECOND, 3, audit=True).simulate()


@pytest.mark.slow_after_first
@every
def test_detector_run_depends_only_on_seed(contender: Contender) -> None:
    runs = [DetectorCluster(contender, LOSS, 6, 60 * SECOND, seed).simulate() for seed in (1, 1, 2)]
    assert runs[0] == runs[1]
    assert runs[0] != runs[2]


@pytest.mark.slow
def test_detector_run_is_independent_of_hash_seed() -> None:
    code = (
        "from comity.measure.detectors import *\n"
        "print([DetectorCluster(c, s, 8, 30 * 10**9, 1).simulate()"
        " for c in CONTENDERS for s in (LOSS, SLOW)])"
    )
    outputs = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
            timeout=60,
        ).stdout
        for seed in ("1", "2")
    ]
    assert outputs[0] == outputs[1]
    assert len(outputs[0]) > 1000


@pytest.mark.slow_after_first
@pytest.mark.parametrize("contender", [HEARTBEAT, PHI], ids=lambda contender: contender.name)
@pytest.mark.parametrize("scenario", [CRASH, LOSS, PAUSES, SLOW], ids=lambda scenario: scenario.name)
def test_per_link_simulation_matches_whole_cluster_simulation(
    contender: Contender, scenario: Scenario
) -> None:
    cluster = DetectorCluster(contender, scenario, 6, 90 * SECOND, 5, by_link=True)
    whole = cluster.simulate()
    links = Links(contender, scenario, 6, 90 * SECOND, 5)
    alone: list[StatusChange] = []
    for observer in range(1, 7):
        for subject in range(1, 7):
            if subject != observer:
                alone += links.simulate_observer(observer, (subject,))
    assert sorted(alone, key=key) == sorted(whole.seen, key=key)
    assert links.traffic() == (whole.messages, whole.size)
    assert scenario is CRASH or len(whole.seen) > 10


def key(seen: StatusChange) -> tuple[int, ...]:
    return (seen.time_ns, seen.observer, seen.subject, seen.status)


@pytest.mark.slow
def test_lifeguard_has_fewer_false_positives_than_plain_swim_under_a_slow_member() -> None:
    """Section V of the Lifeguard paper claims an order of magnitude fewer."""
    plain, lifeguard = (false_positives(each, SLOW, 24, 3, 120 * SECOND, 1) for each in (PLAIN, LIFEGUARD))
    assert plain.deaths > 50
    assert lifeguard.deaths < plain.deaths / 20
    assert lifeguard.suspicions < plain.suspicions / 5


@pytest.mark.slow
def test_lifeguard_detects_crashes_about_as_fast_as_swim() -> None:
    for nodes in (10, 40):
        plain, lifeguard = (
            Quantiles.of(
                times[1]
                for seed in range(6)
                for times in detections(each, CRASH, nodes, 60 * SECOND, seed)
                if times[1] is not None
            )
            for each in (PLAIN, LIFEGUARD)
        )
        assert lifeguard.median_ms < 1.5 * plain.median_ms


def test_per_node_traffic_grows_for_heartbeats_but_not_for_swim() -> None:
    assert [round(traffic(HEARTBEAT, nodes, 1)[0]) for nodes in (3, 10, 40)] == [2, 9, 39]
    for contender in (PLAIN, LIFEGUARD):
        assert [round(traffic(contender, nodes, 1)[0]) for nodes in (3, 10, 40)] == [2, 2, 2]


def test_traffic_is_measured_over_the_given_duration() -> None:
    run = DetectorCluster(PLAIN, Scenario(name="calm"), 3, SECOND // 4, 1).simulate()
    assert traffic(PLAIN, 3, 1, SECOND // 4) == (run.messages / 0.75, run.size / 0.75)
    assert traffic(PLAIN, 3, 1, SECOND // 4) != traffic(PLAIN, 3, 1)


@pytest.mark.slow
def test_member_falsely_declared_dead_is_revived() -> None:
    cluster = DetectorCluster(PLAIN, SLOW, 10, 120 * SECOND, 2)
    run = cluster.simulate()
    dead = [each for each in run.seen if each.status is Status.DEAD and each.subject != 1 != each.observer]
    assert dead
    assert {each.subject for each in dead} <= {
        each.subject for each in run.seen if each.status is Status.ALIVE
    }


def test_skip_window_defers_time_to_end_of_window() -> None:
    windows = ([10, 40], [20, 50])
    assert [skip_window(windows, time) for time in (0, 9, 10, 15, 20, 39, 40, 60)] == [
        0,
        9,
        20,
        20,
        20,
        39,
        50,
        60,
    ]


def test_quantiles_are_observed_values() -> None:
    assert Quantiles.of(range(1_000_000, 101_000_000, 1_000_000)) == Quantiles(50.0, 99.0)
    with pytest.raises(ValueError, match="run for longer"):
        Quantiles.of([])


@pytest.mark.slow
def test_table_and_plot_include_every_row() -> None:
    row = measure((3,), (LIFEGUARD,))[0]
    rows = [msgspec.structs.replace(row, detector=each.name) for each in CONTENDERS]
    table = markdown(rows)
    assert [line.split(" | ")[1] for line in table.splitlines()[2:]] == [each.name for each in CONTENDERS]
    picture = plot(rows)
    assert picture.startswith("<svg ")
    assert picture.count("<circle") == 4 + 6 * 4


def test_numbers_are_formatted_to_two_significant_digits() -> None:
    assert [format_number(value) for value in (0, 0.001, 0.314, 4.21, 57.3, 999, 123456.0)] == [
        "0",
        "0",
        "0.31",
        "4.2",
        "57",
        "1,000",
        "120,000",
    ]
