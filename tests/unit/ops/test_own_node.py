"""Tools on a node's machine take its addresses and its CA from its settings. No test connects."""

from pathlib import Path

import pytest
import typer

from comity.cli import doctor
from comity.cli.rebuild import _settings_of
from comity.ops import own_node
from comity.ops.cluster_lookup import DEFAULT_NODES, find_cluster
from comity.ops.errors import CommandError
from comity.ops.node_status import NoNodeReachableError
from comity.ops.own_node import own_settings, redis_addresses, url_for_node
from comity.ops.profile import save_profile
from comity.ops.rebuild import procedure
from comity.ops.redis_connection import LOGIN_REQUIRED
from comity.server.replacement import Replacement

SETTINGS = """node = 2
redis = "two:1"
members = "1=one:2/one:1,2=two:2/two:1,3=three:2"
data = "data"
secrets = "."
"""


@pytest.fixture(autouse=True)
def ca(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_CA", "")
    monkeypatch.setattr("comity.ops.login._current", own_node.Login())
    monkeypatch.setattr(own_node, "INSTALLED_CONFIG", "comity.toml")
    Path("comity.toml").write_text(SETTINGS)
    Path("ca.crt").touch()
    return str(tmp_path / "ca.crt")


def test_command_without_a_url_finds_the_installed_node(ca):
    addresses, login, *_ = find_cluster("")
    assert (addresses, login.secure, login.ca, login.password) == (["two:1", "one:1"], True, ca, "")


@pytest.mark.parametrize("text", ["not TOML", "node = 2", f'{SETTINGS}tls = "optional"\ninsecure = true'])
def test_settings_that_do_not_require_tls_select_no_cluster(text):
    Path("comity.toml").write_text(text)
    assert find_cluster("").addresses == list(DEFAULT_NODES)


@pytest.mark.parametrize(
    ("url", "is_own"),
    [
        ("one:1", True),
        ("rediss://ada:secret@one:1", True),
        ("redis://one:1", False),
        ("rediss://far:1", False),
    ],
)
def test_nodes_ca_verifies_only_its_own_cluster(ca, url, is_own):
    assert find_cluster(url).login.ca == (ca if is_own else "")


@pytest.mark.parametrize(
    ("saved", "expected"), [("one:1", "rediss://ada:secret@one:1"), ("far:1", "rediss://two:1,one:1")]
)
def test_node_tool_uses_the_profile_only_for_its_own_cluster(saved, expected):
    save_profile(f"rediss://ada:secret@{saved}")
    settings = own_settings()
    assert url_for_node("", redis_addresses(settings), settings) == expected


def test_rebuild_uses_only_the_settings_of_its_node():
    assert _settings_of(2, None, None) == _settings_of(2, Path("data").absolute(), None) == own_settings()
    assert _settings_of(2, Path("other"), None) is None
    with pytest.raises(CommandError, match="configures node 2, not 1"):
        _settings_of(1, None, None)


@pytest.mark.parametrize(("error", "login"), [(LOGIN_REQUIRED, "admin:typed@"), ("refused", "")])
def test_rebuild_asks_for_a_password_only_if_the_cluster_demands_one(monkeypatch, error, login):
    def fail(url):
        raise NoNodeReachableError(error)

    monkeypatch.setattr(procedure, "query_members", fail)
    assert procedure._with_password("rediss://one:1", lambda: "typed") == f"rediss://{login}one:1"


@pytest.mark.parametrize(
    ("url", "settings", "is_readable", "is_checked"),
    [
        ("", SETTINGS, True, True),
        ("", SETTINGS, False, False),
        ("", "not TOML", True, False),
        ("far:1", SETTINGS, True, False),
    ],
)
def test_doctor_checks_the_installed_node_unasked_only_if_it_can(
    monkeypatch, url, settings, is_readable, is_checked
):
    Path("comity.toml").write_text(settings)
    Path("data").mkdir()
    checked = []
    monkeypatch.setattr("os.access", lambda path, _: is_readable or Path(path).name != "data")
    monkeypatch.setattr(doctor, "_findings", lambda settings, *_: checked.append(settings.node) or ())
    with pytest.raises(typer.Exit) as raised:
        doctor.doctor(url=url)
    assert (raised.value.exit_code, checked == [2]) == (0, is_checked)


@pytest.fixture
def half_rebuilt():
    """A directory whose node has moved its old files aside, and has no identity file yet."""
    Path("comity.toml").unlink()
    Path("data").mkdir()
    Replacement(place=2, node=1002, replaces=2, members="1=one:2/one:1,1002=two:2/two:1").write(Path("data"))
    return Path("data")


def test_resumed_rebuild_asks_its_own_cluster_and_not_the_default_one(monkeypatch, half_rebuilt):
    monkeypatch.setattr(procedure, "ELECTION_TIMEOUT_S", -1)
    monkeypatch.setattr(procedure, "query_cluster_state", lambda url: f"asked {url}")
    with pytest.raises(CommandError, match="asked redis://one:1,two:1"):
        procedure.rebuild_node(2, half_rebuilt, "", force=False, timeout_s=0, report=print)


def test_doctor_finds_the_node_and_cluster_of_a_half_rebuilt_directory(half_rebuilt):
    assert doctor._discover_nodes(half_rebuilt, False) == (
        [doctor.LocalNode(2, half_rebuilt, [])],
        "one:1,two:1",
    )
