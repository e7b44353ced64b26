"""The profile keeps working when the secrets move or its user's password changes."""

from pathlib import Path

import pytest

from comity.cli import user
from comity.ops.login import Login
from comity.ops.profile import read_profile, save_profile


@pytest.fixture(autouse=True)
def ca(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_CA", "")
    monkeypatch.setattr("comity.ops.login._current", Login())
    (file := tmp_path / "ca.crt").write_text("the certificate")
    save_profile("rediss://ada:old@one:1,two:1", file)
    return file


def test_profile_keeps_its_ca_when_the_secrets_are_moved(ca):
    ca.unlink()
    assert Path(read_profile()[0].ca).read_text() == "the certificate"


@pytest.mark.parametrize(
    ("name", "url", "saved"),
    [("ada", "", "n@w"), ("ada", "two:1", "n@w"), ("bob", "", "old"), ("ada", "far:1", "old")],
)
def test_new_password_is_saved_only_for_the_profiles_user_and_cluster(monkeypatch, ca, name, url, saved):
    monkeypatch.setattr("comity.security.passwords.argon2_hash", str)
    monkeypatch.setattr(user, "ask_password", lambda *_, **__: "n@w")
    for function in "execute_or_exit", "execute_and_warn":
        monkeypatch.setattr(user, function, lambda *_: "OK")
    user.password(name, url)
    assert read_profile() == (Login(True, "ada", saved, str(ca)), ["one:1", "two:1"])
