"""`comity restore` reports a cluster that stops answering."""

import pytest
import typer

from comity.cli.backup_options import exit_on_backup_error
from comity.ops.node_status import NoNodeReachableError
from comity.ops.restore import live_target


def lose_cluster(*_):
    raise NoNodeReachableError("no node answers")


def connect():
    with live_target.open_database("", 8):
        pass


@pytest.mark.parametrize(
    ("step", "text"),
    [
        (lose_cluster, "no node answers"),
        (connect, "no node answers"),
        (live_target.LiveTarget("", "", 8).check_empty, "nothing was changed"),
    ],
)
def test_lost_cluster_is_an_error_and_not_a_crash(monkeypatch, capsys, step, text):
    monkeypatch.setattr(live_target, "open_cluster", lose_cluster)
    with pytest.raises(typer.Exit) as ended, exit_on_backup_error("restore"):
        step()
    assert ended.value.exit_code == 1
    assert text in capsys.readouterr().err
