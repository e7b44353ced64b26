"""The cluster key file."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from comity.security.ciphers import NONCE_PREFIX_BYTES, Cipher
from comity.server.config import ServerConfig
from comity.server.errors import SettingsError
from comity.server.peers.auth import PeerAuthenticator
from comity.server.peers.cluster_key import ClusterKeyFile, needs_clear_text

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
    opened(tmp_path).write(KEY, in_clear=True)
    assert (tmp_path / "cluster.key").read_text() == f"{KEY}\n"
    secret = opened(tmp_path)
    assert (secret.holds(KEY, in_clear=True), secret.holds(KEY, in_clear=False)) == (True, False)
    secret.write(KEY)
    assert KEY.encode() not in (tmp_path / "cluster.key").read_bytes()
    assert opened(tmp_path).holds(KEY, in_clear=False)


def test_encrypted_key_is_missing_without_its_data_key(tmp_path: Path) -> None:
    opened(tmp_path).write(KEY)
    plain = ClusterKeyFile()
    plain.use_directory(str(tmp_path))
    assert (plain.text, opened(tmp_path, b"x" * 32).text) == ("", "")
    with pytest.raises(SettingsError, match="encryption-keys cluster-key"):
        ClusterKeyFile(str(tmp_path / "cluster.key"))


@pytest.mark.parametrize(
    ("cluster_format", "is_new", "in_clear"),
    [(16, True, False), (16, False, True), (17, False, False)],
)
def test_key_stays_in_clear_text_only_for_a_rollback(cluster_format, is_new, in_clear) -> None:
    assert needs_clear_text(cluster_format, is_new=is_new) == in_clear


@pytest.mark.parametrize(("replayed", "present"), [(16, 17), (16, 16)])
def test_key_is_stored_for_the_present_format_after_a_replay(tmp_path: Path, replayed, present) -> None:
    opened(tmp_path).write(KEY, in_clear=present == 16)
    queued, context = [], SimpleNamespace(stemmers=None)
    config = ServerConfig().host_config("test")
    host = SimpleNamespace(
        config=config, context=context, start_count=1, reconciler=Mock(**{"cluster_version.is_new": False})
    )
    driver = SimpleNamespace(host=host, run_in_thread=lambda *task: queued.append(task), log_event=Mock())
    auth = PeerAuthenticator(driver, secret=opened(tmp_path), tls=None, advertised="", addresses={})
    for each in (replayed, present):
        context.format = each
        auth.save_cluster_key(KEY)
    for work, done in queued:
        work()
        done(None)
    assert opened(tmp_path).holds(KEY, in_clear=present == 16)
