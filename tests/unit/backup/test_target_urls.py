"""A target's URL names a directory or a bucket, and holds no secret that statuses and logs would show."""

from pathlib import Path

import pytest

from comity.backup.errors import BackupError
from comity.backup.targets import local_path_of


@pytest.mark.parametrize(
    ("url", "path"),
    [("a%20b", Path("a%20b")), ("file://localhost/a%20b", Path("/a b")), ("s3://bucket/a", None)],
)
def test_url_names_a_directory_or_a_bucket(url, path):
    assert local_path_of(url) == path


@pytest.mark.parametrize(
    "url",
    ["s3://id:secret@bucket/a", "az://bucket/a?sig=secret", "file://var/backups", "file://", "ftp:///a"],
)
def test_url_with_a_secret_or_an_unclear_place_is_rejected(url):
    with pytest.raises(BackupError) as raised:
        local_path_of(url)
    assert "secret" not in str(raised.value)
