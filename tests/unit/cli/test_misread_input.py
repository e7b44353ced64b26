"""Paths, lists and piped commands mean what they say, or are rejected."""

import io
import sys

import pytest
from tests.support.cli_output import run_cli

from comity.backup.errors import BackupError
from comity.backup.targets import local_path_of, target_at
from comity.cli import shell
from comity.node.runtime.dynamic_config import SettingError, parse_setting
from comity.ops.reply_text import Reply
from comity.server.config import load
from comity.server.errors import SettingsError
from comity.server.first_start import check_first_start


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    yield
    assert not (tmp_path / "~").exists()


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "words",
    [
        "audit show ~/audit",
        "audit show audit --encryption-key file:~/key",
        "init ~/secrets",
        "export ~ops/dump.rdb",
        "backup status file://~/backups",
        "restore backups --data=~",
    ],
)
def test_option_with_a_tilde_is_rejected(capsys, words):
    code, _, said = run_cli(capsys, *words.split())
    assert code == 2
    assert "write the home directory in full" in said


@pytest.mark.parametrize(
    "name", ["data", "secrets", "audit", "export_dir", "charters", "cluster_key_file", "protocol"]
)
def test_setting_with_a_tilde_is_rejected_with_its_source(name):
    with pytest.raises(SettingsError, match=f"{name} in the environment begins with ~"):
        load(None, {}, {f"COMITY_{name.upper()}": "~/x"})


def test_other_paths_with_a_tilde_are_rejected():
    with pytest.raises(SettingsError, match="encryption_key in the command line begins with ~"):
        load(None, {"encryption_key": "file:~/key"}, {})
    with pytest.raises(SettingsError, match="its path begins with ~"):
        load(None, {}, {"COMITY_CONFIG": "~/node.toml"})
    with pytest.raises(BackupError, match="begins with ~"):
        local_path_of("file:///~/backups")
    assert load(None, {"data": "./~/x"}, {}).data == "./~/x"


@pytest.mark.parametrize("separator", [" ", ";", "\n"])
@pytest.mark.parametrize(
    ("name", "items"),
    [
        ("labels", ["zone=a", "machine=b"]),
        ("members", ["1=127.0.0.1:1/127.0.0.1:2", "2=127.0.0.1:3/127.0.0.1:4"]),
        ("keyspaces", ["carts", "orders"]),
        ("keyspace", ["carts=raft", "orders=raft"]),
    ],
)
def test_list_with_another_separator_than_commas_is_rejected(name, items, separator):
    def start(text):
        settings = load(None, {name: text}, {})
        check_first_start(settings, None)
        settings.membership()

    start(", ".join(items))
    with pytest.raises(SettingsError, match="commas"):
        start(separator.join(items))


@pytest.mark.parametrize("items", [("get", "set"), ("@write=a:*", "@read"), ("get=a", "set=b")])
def test_audited_commands_with_commas_are_rejected(items):
    parse_setting("comity-audit-commands", " ".join(items))
    with pytest.raises(SettingError, match="with spaces"):
        parse_setting("comity-audit-commands", ",".join(items))


@pytest.mark.slow
def test_s3_endpoint_variable_takes_precedence_and_may_be_plain_http(monkeypatch):
    obstore, options = pytest.importorskip("obstore.store"), {}
    monkeypatch.setattr(obstore, "from_url", lambda _, **given: options.update(given))
    monkeypatch.setenv("AWS_ENDPOINT_URL", "https://127.0.0.1:1")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:2")
    target_at("s3://bucket/backup")
    assert (options["endpoint"], options["client_options"]["allow_http"]) == ("http://127.0.0.1:2", "true")


class RecordingShell:
    outage, is_in_transaction = "", False

    def __init__(self):
        self.sent = []

    def run(self, words):
        self.sent.append(words)
        yield Reply("+", b"OK")

    def close(self):
        pass


def piped(capsys, monkeypatch, data):
    recorder = RecordingShell()
    monkeypatch.setattr(shell, "open_shell", lambda url: recorder)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
    return run_cli(capsys, "cli")[0], recorder.sent


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_piped_commands_are_the_same_in_every_saved_form(capsys, monkeypatch, encoding, end):
    data = f"SELECT 3{end}DEL é{end}".encode(encoding)
    assert piped(capsys, monkeypatch, data) == (0, [[b"SELECT", b"3"], [b"DEL", "é".encode()]])


def test_piped_arguments_may_be_binary(capsys, monkeypatch):
    assert piped(capsys, monkeypatch, b"DEL \xe9\xff") == (0, [[b"DEL", b"\xe9\xff"]])


@pytest.mark.parametrize(
    ("start", "encoding"), [("", "utf-32"), ("", "utf-16-le"), ("\n\ufeff", "utf-8"), ("\xa0", "cp1252")]
)
def test_unreadable_select_stops_piped_commands(capsys, monkeypatch, start, encoding):
    assert piped(capsys, monkeypatch, f"{start}SELECT 3\nFLUSHDB\n".encode(encoding)) == (2, [])
