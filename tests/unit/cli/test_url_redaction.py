"""Messages that quote a URL never contain its password."""

import pytest

from comity.backup.errors import BackupError
from comity.backup.targets import target_at
from comity.node.runtime.dynamic_config import SettingError, validate_alert_destinations
from comity.ops import login
from comity.ops.redis_connection import resolve_url, url_argument
from comity.security.redaction import redact_url


@pytest.fixture(autouse=True)
def restored_login():
    before = login.current()
    yield
    login.use(before)


@pytest.mark.parametrize(
    "url",
    [
        "http://admin:hunter2@host:1",
        "redis://admin:hunter2@host:port",
        "redis://admin:hunter2@host:1/x",
        "redis://admin:hunter2@",
        "redis://:a@hunter2@host:99999",
        "redis://admin:a://hunter2@host:x",
        "redis://admin:a?b/hunter2@host:0",
        "redis:/admin:hunter2@host:x",
        "admin:hunter2@host:x",
        "rediss://host:1?ssl_password=hunter2",
        "redis://host:x?password=hunter2",
        "redis://host:1/0?password=a@hunter2&unknown=1",
    ],
)
def test_error_about_url_option_hides_the_password(url):
    with pytest.raises(ValueError, match="--url") as caught:
        resolve_url(url)
    assert "hunter2" not in str(caught.value)


def test_suggested_command_hides_the_password():
    assert url_argument("rediss://admin:hunter2@host:1") == " --url rediss://admin:***@host:1"


@pytest.mark.parametrize("url", ["smtps://me:hunter2@host/to@example.org", "smtp://me:hunter2@host/"])
def test_error_about_alert_address_hides_the_password(url):
    with pytest.raises(SettingError, match=r"me:\*\*\*@") as caught:
        validate_alert_destinations(url)
    assert "hunter2" not in str(caught.value)


def test_error_about_backup_url_hides_the_password():
    with pytest.raises(BackupError, match=r"key:\*\*\*@"):
        target_at("s3://key:hunter2@[bucket")


def test_url_without_password_is_unchanged():
    assert redact_url("redis://host:1,other:2/0") == "redis://host:1,other:2/0"


@pytest.mark.parametrize(
    "url",
    ["redis://me:left?key=right@host", "redis://me:left&key=1@host", "redis://me:left@host?key=a@right"],
)
def test_at_sign_after_a_query_secret_hides_the_text_on_both_sides(url):
    assert redact_url(url) == "redis://me:***"
