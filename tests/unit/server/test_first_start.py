"""A new node refuses files that would leave it open. A node with data starts."""

from pathlib import Path

import pytest

from comity.server.config import ServerConfig, load
from comity.server.errors import SettingsError
from comity.server.first_start import check_first_start
from comity.server.replacement import Replacement

ADMIN = "user admin on >secret ~* &* +@all\n"
CLOSED, OPEN = "user default off resetpass -@all\n", "user default on nopass ~* &* +@all\n"
EXPOSED = {"redis": "10.0.0.1:6379"}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def check(users, **settings):
    Path("users.acl").write_text(users)
    check_first_start(ServerConfig(secrets=".", data="data", **settings), None)


@pytest.mark.parametrize(
    ("users", "settings", "error"),
    [
        ("", {}, "defines no users"),
        ("# users\n", {"joining": True}, "defines no users"),
        (ADMIN, {"engine": "memory"}, "no line for the user default"),
        (CLOSED, {}, "no user .* may run"),
        (f"{CLOSED}user admin on >sec", {}, "no user .* may run"),
        (OPEN + ADMIN, EXPOSED, "without a password"),
        (OPEN + ADMIN, {"admin": "0.0.0.0:6579"}, "without a password"),
        ("user default on nopass (%R~* +@read)", EXPOSED, "without a password"),
        ("user default on nopass +acl", EXPOSED, "without a password"),
    ],
)
def test_new_node_refuses_users_that_leave_it_open_unless_it_is_insecure(users, settings, error):
    with pytest.raises(SettingsError, match=error):
        check(users, **settings)
    check(users, insecure=True, **settings)


@pytest.mark.parametrize(
    ("users", "settings"),
    [
        (CLOSED + ADMIN, EXPOSED),
        (f"{CLOSED}user admin on ~* +@all", EXPOSED),  # It logs in with a certificate.
        (f"user default on nopass ~public:* +get +ping\n{ADMIN}", EXPOSED),
        ("user default on >secret ~* +@all", EXPOSED),
        (OPEN, {}),
        (OPEN, EXPOSED | {"joining": True}),
    ],
)
def test_deliberate_users_are_accepted(users, settings):
    check(users, **settings)


def test_node_of_an_existing_cluster_starts_with_any_users():
    Path("data/wal").mkdir(parents=True)
    with pytest.raises(SettingsError):  # Its first start was interrupted.
        check("")
    (segment := Path("data/wal/0.wal")).touch()
    check("")
    segment.unlink()
    Replacement(place=1, node=1001, replaces=1, members="").write(Path("data"))
    check("")


def test_new_node_refuses_an_empty_settings_file():
    Path("node.toml").write_text("\n")
    with pytest.raises(SettingsError, match="is empty"):
        check_first_start(load("node.toml", {"data": "data"}, {}), "node.toml")
    check_first_start(ServerConfig(insecure=True), "node.toml")
    check_first_start(ServerConfig(), "/dev/null")
    Path("node.toml").write_text("# The defaults.\n")
    check_first_start(ServerConfig(), "node.toml")


@pytest.mark.parametrize("settings", [{"engine": "memory"}, {"node": 2}, {"redis": "127.0.0.1:1"}])
def test_empty_settings_file_is_accepted_beside_flags_or_variables(settings):
    Path("node.toml").touch()
    check_first_start(ServerConfig(**settings), "node.toml")
