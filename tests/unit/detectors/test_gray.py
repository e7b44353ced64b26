"""Gray failure detection: slow disks and one-way links."""

from collections.abc import Mapping

import pytest

from comity.detectors import Finding, GrayFailures, GrayOptions, Report
from comity.detectors.gray import Reason, median_without

SECOND = 1_000_000_000
MS = 1_000_000


def run_reports(
    gray: GrayFailures,
    seconds: range,
    disks: Mapping[int, int],
    unheard: frozenset[tuple[int, int]] = frozenset(),
) -> tuple[Finding, ...]:
    """Submit a report from every node each second, and return the last findings.

    `disks` maps each node to its fsync latency in ns. `unheard` lists the (source, target) links that drop
    all messages.
    """
    found: tuple[Finding, ...] = ()
    for second in seconds:
        for node, fsync_ns in disks.items():
            silence_ns = {
                peer: 600 * SECOND if (peer, node) in unheard else 500 * MS for peer in disks if peer != node
            }
            gray.report(second * SECOND, Report(node, fsync_ns, silence_ns))
        found = gray.findings(second * SECOND)
    return found


HEALTHY = dict.fromkeys(range(1, 6), 2 * MS)
SLOW = {**HEALTHY, 3: 60 * MS}


def test_persistently_slow_disk_is_avoided() -> None:
    gray = GrayFailures()
    assert run_reports(gray, range(5), SLOW) == ()
    (finding,) = run_reports(gray, range(5, 7), SLOW)
    assert (finding.node, finding.reason, finding.since_ns) == (3, Reason.SLOW_DISK, 0)
    assert "60.0 ms; the median of the other nodes is 2.0 ms" in finding.detail
    assert gray.nodes_to_avoid(6 * SECOND) == (3,)


def test_brief_slowness_is_ignored() -> None:
    gray = GrayFailures()
    for start in range(0, 60, 6):
        assert run_reports(gray, range(start, start + 4), SLOW) == ()
        assert run_reports(gray, range(start + 4, start + 6), HEALTHY) == ()


def test_finding_clears_only_after_sustained_recovery() -> None:
    gray = GrayFailures()
    run_reports(gray, range(10), SLOW)
    assert run_reports(gray, range(10, 24), HEALTHY) != ()
    assert run_reports(gray, range(24, 26), HEALTHY) == ()


def test_disk_status_is_unchanged_between_hysteresis_thresholds() -> None:
    between = {**HEALTHY, 3: 5 * 2 * MS, 4: 2 * MS}
    options = GrayOptions(floor_ns=MS)
    gray = GrayFailures(options)
    assert run_reports(gray, range(30), between) == ()
    run_reports(gray, range(30, 40), SLOW)
    assert gray.nodes_to_avoid(39 * SECOND) == (3,)
    assert len(run_reports(gray, range(40, 100), between)) == 1


def test_uniformly_slow_disks_are_not_flagged() -> None:
    assert run_reports(GrayFailures(), range(30), dict.fromkeys(range(1, 6), 500 * MS)) == ()


def test_disk_below_latency_floor_is_never_flagged() -> None:
    assert run_reports(GrayFailures(), range(30), {1: 10_000, 2: 10_000, 3: 5 * MS}) == ()


def test_two_nodes_are_too_few_to_flag_a_slow_disk() -> None:
    assert run_reports(GrayFailures(), range(30), {1: 2 * MS, 2: 900 * MS}) == ()


def test_at_most_a_minority_is_avoided_worst_first() -> None:
    gray = GrayFailures()
    many = {1: 2 * MS, 2: 2 * MS, 3: 2 * MS, 4: 50 * MS, 5: 90 * MS, 6: 70 * MS}
    run_reports(gray, range(30), many)
    assert gray.nodes_to_avoid(29 * SECOND) == (5, 6)


def test_one_way_link_is_reported_but_neither_end_is_avoided() -> None:
    gray = GrayFailures()
    found = run_reports(gray, range(30), HEALTHY, frozenset({(1, 2)}))
    assert [(each.node, each.reason, each.peer) for each in found] == [(1, Reason.ONE_WAY, 2)]
    assert gray.nodes_to_avoid(29 * SECOND) == ()


def test_link_down_in_both_directions_is_not_reported() -> None:
    assert run_reports(GrayFailures(), range(30), HEALTHY, frozenset({(1, 2), (2, 1)})) == ()


def test_node_that_receives_from_no_peer_is_reported_deaf() -> None:
    gray = GrayFailures()
    found = run_reports(gray, range(30), HEALTHY, frozenset((peer, 4) for peer in (1, 2, 3, 5)))
    assert [(each.node, each.reason) for each in found] == [(4, Reason.DEAF)]
    assert gray.nodes_to_avoid(29 * SECOND) == (4,)


def test_node_that_reaches_few_peers_is_reported_mute() -> None:
    gray = GrayFailures()
    found = run_reports(gray, range(30), HEALTHY, frozenset((4, peer) for peer in (1, 2, 3)))
    assert [(each.node, each.reason) for each in found] == [(4, Reason.MUTE)]


def test_node_that_stops_reporting_is_no_longer_flagged() -> None:
    gray = GrayFailures()
    run_reports(gray, range(10), SLOW)
    run_reports(gray, range(10, 40), {node: fsync for node, fsync in SLOW.items() if node != 3})
    assert gray.nodes_to_avoid(39 * SECOND) == ()


def test_invalid_reports_are_dropped() -> None:
    gray = GrayFailures(GrayOptions(max_members=2))
    for report in (
        Report(0, 1, {}),
        Report(1, -1, {}),
        Report(1, 1, {2: -1}),
        Report(1, 1, {2: 1, 3: 1, 4: 1}),
    ):
        gray.report(0, report)
    assert gray.dropped == 4
    gray.report(0, Report(1, 1, {}))
    gray.report(0, Report(2, 1, {}))
    gray.report(0, Report(3, 1, {}))
    assert gray.dropped == 5


def test_forgetting_a_node_clears_its_findings() -> None:
    gray = GrayFailures()
    run_reports(gray, range(10), SLOW, frozenset({(1, 2)}))
    gray.forget(3)
    gray.forget(2)
    assert gray.findings(9 * SECOND) == ()


def test_median_without_excludes_the_given_value() -> None:
    assert median_without([1, 2, 3, 100], 100) == 2
    assert median_without([1, 3, 100], 100) == 2
    assert median_without([1, 100], 100) == 0


def test_options_without_hysteresis_are_rejected() -> None:
    with pytest.raises(ValueError, match="a disk's status would flap"):
        GrayOptions(well_factor=8)
    with pytest.raises(ValueError, match="silent_ns"):
        GrayOptions(silent_ns=SECOND)
