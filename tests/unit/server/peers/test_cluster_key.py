"""The cluster key file."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from comity.security.ciphers import NONCE_PREFIX_BYTES, Cipher
from comity.server.config import ServerConfig
from comity.server.errors import SettingsError
from comity.server.peers.auth import PeerAuthenticator
from comity.server.peers.cluster_key import ClusterKeyFile

KEY = "0123456789abcdef" * 4


def test_stored_key_survives_restart_and_is_owner_only(tmp_path: Path) -> None:
    secret = ClusterKeyFile()
    secret.use_directory(str(tmp_path))
    assert secret.text == ""
    secret.write(KEY)
    after = ClusterKeyFile()
    after.use_directory(str(tmp_path))
    assert after.key == KEY.encode()
    assert (tmp_path / "cluster.key").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("content", [b"", b"short\n", b"\xff" * 64])
def test_corrupt_key_file_in_data_directory_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "cluster.key").write_bytes(content)
    secret = ClusterKeyFile()
    secret.use_directory(str(tmp_path))
    assert secret.text == ""


def test_configured_key_takes_precedence_and_is_not_stored(tmp_path: Path) -> None:
    given = tmp_path / "given"
    given.write_text(KEY + "\n")
    secret = ClusterKeyFile(str(given))
    secret.use_directory(str(tmp_path))
    assert (secret.text, secret.path, secret.is_from_settings) == (KEY, "", True)


@pytest.mark.parametrize(
    ("content", "reason"),
    [(None, "No such file"), (b"hunter2", "7 characters; the minimum is 32.*openssl"), (b"\xff", "ASCII")],
)
def test_invalid_configured_key_file_is_rejected_with_reason(
    tmp_path: Path, content: bytes | None, reason: str
) -> None:
    if content is not None:
        (tmp_path / "key").write_bytes(content)
    with pytest.raises(SettingsError, match=reason):
        ClusterKeyFile(str(tmp_path / "key"))


def opened(directory: Path, data_key: bytes = bytes(32)) -> ClusterKeyFile:
    secret = ClusterKeyFile()
    secret.use_directory(str(directory), Cipher({1: data_key}, bytes(64), bytes(NONCE_PREFIX_BYTES)))
    return secret


def test_clear_key_in_an_encrypted_directory_is_read_and_then_encrypted(tmp_path: Path) -> None:
    (tmp_path / "cluster.key").write_text(f"{KEY}\n")
    secret = opened(tmp_path)
    assert (secret.text, secret.holds(KEY)) == (KEY, False)
    secret.write(KEY)
    assert KEY.encode() not in (tmp_path / "cluster.key").read_bytes()
    assert opened(tmp_path).holds(KEY)


def test_encrypted_key_is_missing_without_its_data_key(tmp_path: Path) -> None:
    opened(tmp_path).write(KEY)
    plain = ClusterKeyFile()
    plain.use_directory(str(tmp_path))
    assert (plain.text, opened(tmp_path, b"x" * 32).text) == ("", "")
    with pytest.raises(SettingsError, match="encryption-keys cluster-key"):
        ClusterKeyFile(str(tmp_path / "cluster.key"))


def test_last_key_of_a_replay_is_stored(tmp_path: Path) -> None:
    opened(tmp_path).write(KEY)
    queued, config = [], ServerConfig().host_config("test")
    host = SimpleNamespace(config=config, context=SimpleNamespace(stemmers=None), start_count=1)
    driver = SimpleNamespace(host=host, run_in_thread=lambda *task: queued.append(task), log_event=Mock())
    auth = PeerAuthenticator(driver, secret=opened(tmp_path), tls=None, advertised="", addresses={})
    for each in (f"earlier {KEY}", KEY):
        auth.save_cluster_key(each)
    for work, done in queued:
        work()
        done(None)
    assert opened(tmp_path).holds(KEY)
