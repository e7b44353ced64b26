"""The verdict names each problem's cause, and never takes what it cannot check for healthy.

The simulator's health drill covers real faults. These tests change the reports of a healthy cluster.
"""

import json
from copy import deepcopy

import pytest
from tests.support.cli_output import run_cli
from tests.support.memory_client import started
from tests.support.verdicts import reports_of

from comity.cli import alerts
from comity.formats.handshake import different_key_rejection
from comity.formats.phrases import LOST_STATE
from comity.node.runtime.own_state import OwnState, Standing
from comity.node.status.absences import absence_of
from comity.node.status.problems import clock_skew
from comity.node.status.survey import Report
from comity.node.status.verdict import judge
from comity.ops.doctor.cluster import check_alerts, check_verdict


@pytest.fixture(scope="module")
def healthy():
    cluster = started()
    reports_of(cluster)  # The nodes poll each other on demand.
    cluster.run(100)
    return reports_of(cluster)


@pytest.fixture
def reports(healthy):
    return deepcopy(healthy)


def sight(report):
    return report.cluster["nodes"][report.node - 1]["sight"]


def change(report, **fields):
    """Change fields that a node has in both of its replies."""
    report.status.update(fields)
    sight(report).update(fields)


def problems(reports):
    return {(each.name, each.subject): each for each in judge(reports).problems}


def isolate(report, *peers):
    report.status["links"] |= {str(peer): False for peer in peers}
    if len(peers) > 1:
        report.status["quorum_lost"] = f"the quorum is lost: node {report.node} reaches 1 of 3 voters"


def test_healthy_cluster_has_no_problem(reports):
    verdict = judge(reports)
    assert (verdict.headline, verdict.problems) == ("healthy: 3 of 3 nodes ready", [])
    assert list(verdict.areas) == ["availability", "backup", "certificates", "versions"]
    assert {each.level for each in check_verdict(reports)} == {"ok"}


def test_user_without_the_cluster_command_is_told_what_is_unknown(reports):
    verdict = judge([each._replace(cluster=None, error="no permission") for each in reports])
    assert (verdict.state, verdict.unknown_areas) == ("unknown", {"backup", "certificates"})
    assert [each.level for each in verdict.problems] == ["unknown"]


def test_failed_queries_are_not_taken_for_a_lost_majority(reports):
    found = problems([reports[0], Report(2, error="wrong password"), Report(3, error="timed out")])
    assert list(found) == [("query-failed", "node 2"), ("query-failed", "node 3")]
    assert "wrong password" in found["query-failed", "node 2"].text


def test_connected_node_that_answers_nobody_is_not_counted_as_ready(reports):
    for each in reports:
        each.cluster["nodes"][2]["age_ms"] = 4000
    verdict = judge([*reports[:2], Report(3, error="timed out")])
    assert verdict.headline == "degraded: 2 of 3 nodes ready, 1 problem"
    assert "frozen" in verdict.problems[0].text


def test_own_error_is_shown_for_a_node_that_its_peers_cannot_reach_either(reports):
    for each in reports[:2]:
        isolate(each, 3)
        each.cluster["absences"] = {"3": {"cause": "away", "text": "unreachable"}}
    (found,) = judge([*reports[:2], Report(3, error="the certificate has expired")]).problems
    assert "the certificate has expired" in found.text


def test_blocked_peer_port_is_not_answered_by_starting_the_node(reports):
    for each in reports[:2]:
        isolate(each, 3)
    change(reports[2], ready=False, health="no leader")
    cause, consequence = judge(reports).problems
    assert cause.text == "node 3: is running, but nodes 1, 2 cannot connect to host3:1"
    assert ("firewall" in cause.remedy, consequence.remedy) == (True, "")


def test_running_nodes_without_any_link_are_advised_to_repair_the_network(reports):
    for each in reports:
        isolate(each, *{1, 2, 3} - {each.node})
    assert "repair the connections" in judge(reports).problems[0].remedy


def test_single_survivor_knows_neither_the_backup_nor_that_the_others_are_lost(reports):
    isolate(reports[0], 2, 3)
    change(reports[0], ready=False, health="no leader")
    verdict = judge([reports[0], Report(2, error="refused"), Report(3, error="refused")])
    assert verdict.problems[0].name == "quorum-lost"
    assert verdict.unknown_areas == {"backup", "certificates", "versions"}
    assert "comity recover" not in str(verdict)


@pytest.mark.parametrize(("lost", "advice"), [((3,), "comity deploy rebuild 3"), ((2, 3), "comity recover")])
def test_advice_for_lost_disks_depends_on_whether_a_majority_is_left(reports, lost, advice):
    for each in reports:
        if each.node in lost:
            change(each, ready=False, health=f"node 1 rejected this node: node {each.node} {LOST_STATE}")
        else:
            isolate(each, *lost)
    (remedy,) = [each.remedy for each in judge(reports).problems if each.remedy]
    assert advice in remedy


def test_mixed_versions_and_then_the_unfinalized_upgrade_are_warnings(reports):
    for each in reports:
        change(each, version="9.0.0")
        each.status["newest_format"] += 1
        (found,) = judge(reports).problems
        assert (found.level, found.name) == (
            "warning",
            "versions-differ" if each.node < 3 else "upgrade-unfinalized",
        )
    assert "comity upgrade finalize" in found.remedy


def test_backup_and_certificates_are_summed_up_until_they_need_attention(reports):
    def areas(age_ms, days):
        for each in reports:
            ends_s = each.cluster["at_ms"] // 1000 + days * 86_400 + 60
            sight(each).update(backup={"newest_ms": 1, "age_ms": age_ms}, certificate_ends_s=ends_s)
        return [judge(reports).areas[area] for area in ("backup", "certificates")]

    assert areas(1500, 90) == ["the newest recovery point is 1.5 s old", "valid for 90 more days"]
    assert areas(99_000, 3) == ["needs attention"] * 2
    assert {name for name, _ in problems(reports)} == {"backup-old", "certificate-ends"}


def test_alert_is_listed_only_if_its_rule_cannot_be_evaluated_here(reports):
    for each in reports:
        names = "node-away node 2", "slow-disk node 1", "from-the-future cluster"
        each.cluster["alerts"] = [{"name": name, "text": "so"} for name in names]
    assert list(problems(reports)) == [("slow-disk", "node 1"), ("from-the-future", "cluster")]


def test_finding_that_several_nodes_report_is_one_problem(reports):
    for each in reports:
        change(each, integrity={"findings": [{"kind": "repairing", "subject": "node 2", "text": "copying"}]})
    assert [each.text for each in judge(reports).problems] == ["node 2: copying"]


def test_unencrypted_node_is_reported_only_among_encrypted_ones(reports):
    reports[0].status["encrypted"] = reports[2].status["encrypted"] = True
    assert list(problems(reports)) == [("unencrypted", "node 2")]


def test_backup_with_an_open_choice_degrades_the_cluster(reports):
    for each in reports:
        sight(each).update(backup={"newest_ms": 1, "age_ms": 1, "open_choices": "pass --unencrypted"})
    assert list(problems(reports)) == [("backup-choice", "cluster")]
    assert judge(reports).state == "degraded"


def test_clock_skew_is_reported_but_slow_reply_is_not():
    (found,) = clock_skew({1: (0, 1), 2: (900, 901)})
    assert "node 2 is 899 ms ahead of that of node 1" in found.text
    assert not list(clock_skew({1: (0, 1), 2: (-5, 1800)}))


@pytest.mark.parametrize(("refused", "cause"), [(False, "unlinked"), (True, "away")])
def test_failed_handshake_shows_a_running_peer_only_until_its_port_closes(refused, cause):
    peers = started().hosts[1].peers
    peers.on_handshake_rejected(3, "the peer closed the connection during the handshake")
    peers.link_down(3, refused)
    assert absence_of(3, peers, is_overdue=False).cause == cause


def test_peer_that_is_still_heard_after_its_port_closed_is_running():
    cluster = started()
    peers = cluster.hosts[1].peers
    peers.link_down(3, refused=True)
    assert absence_of(3, peers, is_overdue=False).cause == "away"
    cluster.run(1500)
    peers.last_contact_ns[3] = peers.context.now_ns
    assert absence_of(3, peers, is_overdue=False).cause == "unlinked"


@pytest.mark.parametrize(("days", "text"), [(400, "400 days ahead"), (-400, "400 days behind"), (0, "")])
@pytest.mark.parametrize("own_error_ms", [0, 10**9])
def test_first_advice_for_an_unlinked_node_names_its_wrong_clock(reports, days, text, own_error_ms):
    for each in reports[:2]:
        isolate(each, 3)
    isolate(reports[2], 1, 2)
    for at, ahead_ms in enumerate([0, 0, days * 86_400_000]):
        reports[at] = reports[at]._replace(clock_ms=(ahead_ms - own_error_ms, ahead_ms - own_error_ms + 5))
    first = judge(reports).problems[0]
    assert (first.subject, first.level) == ("node 3", "problem")
    assert first.text.endswith(text)
    assert first.remedy.startswith("Correct the clock of node 3" if days else "Open the peer ports")


def doctor_fails(reports):
    return any(each.level == "problem" for each in (*check_verdict(reports), *check_alerts(reports)))


def raise_alert(reports, name):
    for each in reports:
        each.cluster["alerts"] = [{"name": name, "text": "so", "since_ms": 0}]


SLOW_CONDITIONS = {
    "disk-full-soon node 1": lambda each: sight(each).update(disk_bytes=100, disk_free_bytes=9),
    "scrub-overdue node 1": lambda each: change(each, integrity={"age_s": 10**6, "period_s": 60}),
    "catch-up-stuck node 2": lambda each: sight(each)["groups"][0].update(stuck={"2": "no room"}),
    "standby-behind cluster": lambda each: each.status.update(standby_lag_ms=10**6),
}


@pytest.mark.parametrize("alert", SLOW_CONDITIONS)
def test_condition_that_may_pass_is_a_warning_until_its_alert_fires(reports, alert):
    for each in reports:
        SLOW_CONDITIONS[alert](each)
    assert {each.name for each in judge(reports).problems} == {alert.split()[0]}
    assert not doctor_fails(reports)
    raise_alert(reports, alert)
    assert (judge(reports).state, doctor_fails(reports)) == ("degraded", True)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("alert", "doctor", "code"),
    [
        ("node-away node 2", True, 1),
        ("node-lost-data node 9", False, 1),
        ("setting-ineffective keyspace k", False, 1),
        ("versions-differ cluster", False, 0),
        ("upgrade-unfinalized cluster", False, 0),
        ("backup-outdated cluster", False, 0),
    ],
)
def test_active_alert_fails_the_tools_unless_it_concerns_an_upgrade(
    reports, monkeypatch, capsys, alert, doctor, code
):
    raise_alert(reports, alert)
    monkeypatch.setattr(alerts, "execute_or_exit", lambda *_: json.dumps(reports[0].cluster))
    exit_code, out, _ = run_cli(capsys, "alerts")
    assert (doctor_fails(reports), exit_code or 0, alert.split()[0] in out) == (doctor, code, True)


def test_old_backup_process_is_a_warning(reports):
    for each in reports:
        sight(each).update(backup={"newest_ms": 1, "is_outdated": True})
    assert [(each.name, each.level) for each in judge(reports).problems] == [("backup-outdated", "warning")]


def test_doctor_does_not_pass_a_cluster_that_it_may_not_check(reports):
    assert not doctor_fails(reports)
    assert doctor_fails([each._replace(cluster=None, error="no permission") for each in reports])


def test_removed_node_is_not_told_to_wait(reports):
    for each in reports[:2]:
        del each.status["addresses"]["3"], each.status["links"]["3"]
    isolate(reports[2], 1)
    change(reports[2], ready=False, health="no leader")
    assert [each.name for each in judge(reports).problems if each.remedy] == ["not-a-member"]


@pytest.mark.parametrize("cause", ["away", "lost-data", "unlinked"])
def test_absent_gateway_is_a_warning_that_advises_no_new_server(reports, cause):
    for each in reports[:2]:
        isolate(each, 3)
        each.status["gateways"] = [3]
        each.cluster["absences"] = {"3": {"cause": cause, "text": "so"}}
    reports[2] = Report(3, error="refused")
    raise_alert(reports[:2], "gateway-away node 3")
    verdict = judge(reports)
    assert (verdict.headline, doctor_fails(reports)) == ("healthy: 2 of 3 nodes ready, 1 warning", False)
    remedy = verdict.problems[0].remedy
    assert [word in remedy for word in ("--gateway", "remove 3", "replace")] == [True, True, False]


@pytest.mark.parametrize("cause", ["away", "lost-data"])
def test_absent_learner_gets_the_step_that_records_a_gateway_instead_of_a_rebuild(reports, cause):
    for each in reports[:2]:
        isolate(each, 3)
        each.status["groups"]["default"]["members"] |= {"voters": [1, 2], "learners": [3]}
        each.cluster["absences"] = {"3": {"cause": cause, "text": "so"}}
    reports[2] = Report(3, error="refused")
    remedy = problems(reports)[f"node-{cause}", "node 3"].remedy
    assert [words in remedy for words in ("configure --on 3 gateway=true", "deploy rebuild")] == [True, False]


def test_gateway_needs_no_port_for_the_operator_or_the_backup(reports):
    for each in reports:
        for row in each.cluster["nodes"]:
            row["sight"]["backup"] = {"newest_ms": 1, "age_ms": 99_000 if row["node"] == 3 else 0}
    reports[2] = Report(3, error="refused")
    assert {name for name, _ in problems(reports)} == {"backup-misses-node", "query-failed"}
    for each in reports[:2]:
        each.status["gateways"] = [3]
        each.status["groups"]["default"]["members"]["voters"] = [1, 2]
    assert not problems(reports)


EARLIER_KEY_REJECTION = (
    "node {} has a different cluster key than node {}; copy cluster.key from a member's data directory, or "
    "start both with the same --cluster-key-file. After a restore or recovery, move the old node's data "
    "aside and use `comity member add` instead"
)


@pytest.mark.parametrize("rejection", [different_key_rejection, EARLIER_KEY_REJECTION.format])
@pytest.mark.parametrize("asked", [(1, 2, 3), (1,), (3,)])
def test_node_with_another_cluster_key_may_have_the_only_copy(reports, rejection, asked):
    for each in reports:
        peers = [1, 2] if each.node == 3 else [3]
        isolate(each, *peers)
        each.cluster["absences"] = {
            str(peer): {"cause": "unlinked", "text": f"its handshake fails: {rejection(each.node, peer)}"}
            for peer in peers
        }
    change(reports[2], ready=False, health=f"no leader; node 1 rejected this node: {rejection(3, 1)}")
    found = judge([each if each.node in asked else Report(each.node) for each in reports]).problems
    (advised,) = [each for each in found if each.remedy]
    assert advised is found[0]
    assert advised.text.startswith("node 3 and nodes 1, 2" if 3 in asked else "node 1 and node 3")
    for words in ("only copy", "empty data directories", "restored or recovered", "`comity recover`"):
        assert words in advised.remedy
    assert not any("aside" in each.text + each.remedy for each in found)


@pytest.mark.parametrize(("rejected", "name"), [((1, 2), "two-clusters"), ((1,), "node-unlinked")])
def test_serving_majority_on_other_directories_may_be_a_new_cluster(reports, rejected, name):
    for peer in rejected:
        isolate(reports[peer - 1], 3)
    reports[2].cluster["absences"] = {str(peer): {"cause": "lost-data", "text": "so"} for peer in rejected}
    change(reports[2], ready=False, health="no leader")
    assert [each.name for each in judge(reports).problems if each.remedy] == [name]


@pytest.mark.slow
def test_running_node_whose_packets_are_dropped_is_reported_as_unlinked():
    cluster = started()
    cluster.cut |= {(1, 3), (3, 1), (2, 3), (3, 2)}
    for _ in range(8):
        reports_of(cluster)
        cluster.run(1000)
    first = judge(reports_of(cluster)).problems[0]
    assert (first.name, first.subject) == ("node-unlinked", "node 3")


def test_another_rejection_does_not_hide_that_a_node_has_lost_its_data():
    """Its `--members` may name a node that has since been rebuilt under another ID."""
    peers = started().hosts[3].peers
    peers.context.set_own_state(OwnState(Standing.EMPTY, 2, f"node 3 {LOST_STATE}"))
    peers.on_handshake_rejected(1, "that address belongs to node 1001")
    assert LOST_STATE in peers.handshake_rejection_message()
