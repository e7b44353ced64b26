"""`comity encryption-keys rotate` leaves a node able to start."""

from tests.support.cli_output import run_cli

from comity.server.encryption import DataKeys


def test_master_key_that_the_node_cannot_read_is_refused(capsys, monkeypatch, tmp_path):
    (data := tmp_path / "data").mkdir()
    for name in ("aa", "bb"):
        (tmp_path / name).write_text(name * 32)
    old, new = (f"file:{tmp_path / name}" for name in ("aa", "bb"))
    DataKeys(str(data), old, created=True)
    before = {path: path.read_bytes() for path in data.iterdir()}
    monkeypatch.setattr("comity.system.files.let_owner_read", lambda *_: False)
    words = "encryption-keys", "rotate", "--data", str(data), "--encryption-key", old, "--to", new
    code, _, said = run_cli(capsys, *words)
    assert code == 2
    assert "no key was changed" in said
    assert before == {path: path.read_bytes() for path in data.iterdir()}
