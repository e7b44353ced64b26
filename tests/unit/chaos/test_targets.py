"""Anomaly classification and argument validation of `comity chaos --target`, without servers."""

import signal
from pathlib import Path

import pytest

from comity.chaos.targets.anomalies import anomalies
from comity.checkers.recorder import Recorder
from comity.cli.main import main


@pytest.mark.parametrize(
    ("story", "final", "counted"),
    [
        ("miss ok see", "1", {}),
        ("ok see miss miss", None, {"lost": 1}),
        ("info miss", None, {}),
        ("info see see miss", None, {"phantom": 1}),
        ("ok miss see miss", "1", {"stale": 2}),
        ("miss see miss ok", "1", {"backward": 1}),
        ("info miss see", "1", {}),
    ],
)
def test_each_anomaly_is_counted_under_one_name(
    story: str, final: str | None, counted: dict[str, int]
) -> None:
    recorder = Recorder()
    recorder.invoke(0, "SET", "ledger:1", "1")
    # This read is concurrent with everything, so it may miss the write.
    recorder.invoke(2, "GET", "ledger:1")
    for word in story.split():
        if word in ("ok", "info"):
            getattr(recorder, word)(0)
        else:
            recorder.invoke(1, "GET", "ledger:1")
            recorder.ok(1, "1" if word == "see" else None)
    recorder.ok(2, None)
    found = anomalies(recorder.history(), {"ledger:1": final})
    assert {name: count for name, count in found.items() if count} == counted


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--target trial", "choose from comity-etcd, etcd, postgresql"),
        ("--target etcd --setting reads=standby", "choose from reads=linearizable|serializable"),
        ("--target postgresql --setting nodes", "replication=asynchronous|"),
        ("--target etcd --faults failover", "choose from kill, pause, cut"),
        ("--target etcd --secure", "cannot be combined with"),
        ("--target etcd --clients 1", "two clients"),
        ("--setting reads=standby", "needs --target"),
        ("--target etcd", "apt-get install etcd-server"),
    ],
)
def test_invalid_arguments_are_rejected_with_advice(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    words: str,
    expected: str,
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    history = tmp_path / "history.jsonl"
    history.write_text("an earlier run")
    with pytest.raises(SystemExit) as ended:
        main(["chaos", "--history", str(history), *words.split()])
    assert ended.value.code == 2
    assert expected in capsys.readouterr().err
    assert history.read_text() == "an earlier run"
