"""The file with the cluster's key."""

from __future__ import annotations

from pathlib import Path

import pytest

from comity.server.cluster_key import ClusterKeyFile
from comity.server.errors import SettingsError

KEY = "0123456789abcdef" * 4


def test_a_key_that_was_kept_is_there_after_a_restart_for_this_user_only(tmp_path: Path) -> None:
    secret = ClusterKeyFile()
    secret.use_directory(str(tmp_path))
    assert secret.text == ""
    secret.write(KEY)
    after = ClusterKeyFile()
    after.use_directory(str(tmp_path))
    assert after.key == KEY.encode()
    assert (tmp_path / "cluster.key").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("content", [b"", b"short\n", b"\xff" * 64])
def test_a_damaged_file_keeps_no_node_from_starting(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "cluster.key").write_bytes(content)
    secret = ClusterKeyFile()
    secret.use_directory(str(tmp_path))
    assert secret.text == ""


def test_a_given_key_wins_over_that_of_the_directory_and_is_not_written_there(tmp_path: Path) -> None:
    given = tmp_path / "given"
    given.write_text(KEY + "\n")
    secret = ClusterKeyFile(str(given))
    secret.use_directory(str(tmp_path))
    assert (secret.text, secret.path, secret.configured) == (KEY, "", True)


@pytest.mark.parametrize(
    ("content", "reason"),
    [(None, "No such file"), (b"hunter2", "7 characters; the minimum is 32.*openssl"), (b"\xff", "ASCII")],
)
def test_a_given_file_that_will_not_do_is_an_error_that_says_why(
    tmp_path: Path, content: bytes | None, reason: str
) -> None:
    if content is not None:
        (tmp_path / "key").write_bytes(content)
    with pytest.raises(SettingsError, match=reason):
        ClusterKeyFile(str(tmp_path / "key"))
