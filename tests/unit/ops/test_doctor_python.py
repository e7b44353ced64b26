"""`comity doctor` names a Python that ignores the garbage collector's threshold."""

import json
import platform

import pytest
import typer

from comity.cli import doctor
from comity.node.status.survey import Report
from comity.ops.doctor.cluster import check_verdict


def test_nodes_below_3_14_5_are_named_by_version():
    versions = {1: "3.14.4", 2: "3.14.5", 3: "3.14.4", 4: None, 5: "3.14.0rc2", 6: "3.14.10"}
    reports = [Report(node, {"node": node, "python": version}, None) for node, version in versions.items()]
    found = [each for each in check_verdict(reports) if each.subject == "python"]
    assert [(each.level, each.text.partition(", ignores")[0]) for each in found] == [
        ("warning", "Python 3.14.4, which runs nodes 1, 3"),
        ("warning", "Python 3.14.0rc2, which runs node 5"),
    ]


@pytest.mark.parametrize(("version", "levels"), [("3.14.4", ["warning"]), ("3.14.5", [])])
def test_own_python_is_checked_before_a_node_has_run(version, levels, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(platform, "python_version", lambda: version)
    monkeypatch.setattr(doctor, "query_members", lambda _: [])
    for check in "check_ports", "check_disk":
        monkeypatch.setattr(doctor.machine, check, lambda _: ())
    with pytest.raises(typer.Exit) as ended:
        doctor.doctor(data=str(tmp_path), as_json=True)
    findings = json.loads(capsys.readouterr().out)
    assert [each["level"] for each in findings if each["subject"] == "python"] == levels
    assert ended.value.exit_code == 0
