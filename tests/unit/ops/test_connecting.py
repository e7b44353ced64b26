"""`comity.connect` finds the same cluster as the command line. No test connects."""

import os
from pathlib import Path

import pytest

import comity
from comity.ops import login
from comity.ops.cluster_lookup import DEFAULT_DATA_DIR, DEFAULT_NODES
from comity.ops.local.data_dir import register_supervisor
from comity.ops.profile import save_profile
from comity.ops.redis_connection import resolve_url
from comity.server import pki_dir, tls

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


@pytest.fixture(params=[comity.connect, comity.async_connect])
def connect(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_CA", "")
    monkeypatch.setattr(login, "_current", login.Login())
    (DEFAULT_DATA_DIR / "secrets").mkdir(parents=True)
    return request.param


def seeds(client):
    return [member.name for member in client.caller.members.seeds]


def settings(client, *names):
    return [client.connection_pool.connection_kwargs.get(name) for name in names]


def test_url_comes_before_the_variable_the_local_cluster_and_the_default(connect, monkeypatch):
    assert seeds(connect()) == list(DEFAULT_NODES)
    with register_supervisor(DEFAULT_DATA_DIR, "redis://local:1,local:2"):
        assert seeds(connect()) == ["local:1", "local:2"]
        monkeypatch.setenv("COMITY_URL", "redis://variable:1")
        assert seeds(connect()) == ["variable:1"]
        assert seeds(connect("given:1")) == ["given:1"]


def test_profile_comes_after_a_local_cluster_even_if_that_has_stopped(connect, capsys):
    Path("ca.crt").touch()
    save_profile("rediss://ada:s%2F@saved:1,saved:2", Path("ca.crt"))
    assert seeds(connect()) == ["saved:1", "saved:2"]
    assert settings(connect(), "username", "password", "ssl_ca_certs") == [
        "ada",
        "s/",
        os.path.abspath("ca.crt"),
    ]
    assert capsys.readouterr().err == ""
    with register_supervisor(DEFAULT_DATA_DIR, "redis://local:1"):
        assert (seeds(connect()), settings(connect(), "password")) == (["local:1"], [None])
    assert (seeds(connect()), settings(connect(), "password")) == (list(DEFAULT_NODES), [None])


def test_command_names_the_profiles_cluster_once(connect, capsys):
    path = save_profile(f"redis://ada:secret@{(address := f'{connect.__name__}:1')}")
    assert resolve_url("") == resolve_url("") == [address]
    assert capsys.readouterr().err == f"comity: using {address} from {path}\n"


@pytest.mark.parametrize(
    ("url", "password"),
    [
        ("saved:2", "secret"),
        ("rediss://saved:2,saved:1", "secret"),
        ("redis://saved:1", None),
        ("rediss://saved:3", None),
        ("rediss://saved:1,other:1", None),
        ("rediss://saved:1?ssl_cert_reqs=none", None),
        ("rediss://bob:own@saved:1", "own"),
    ],
)
def test_profiles_login_goes_only_to_its_own_addresses(connect, url, password):
    save_profile("rediss://ada:secret@saved:1,saved:2")
    assert settings(connect(url), "password") == [password]


def test_profile_is_private_and_refused_otherwise(connect):
    path = save_profile("redis://ada:secret@saved:1")
    assert path.stat().st_mode & 0o777 == 0o600
    path.chmod(0o640)
    with pytest.raises(ValueError, match="chmod 600"):
        connect()
    assert settings(connect("saved:1"), "password") == [None]
    assert save_profile("redis://saved:1").stat().st_mode & 0o777 == 0o600
    for damage in ("", "[]", '{"url": "http://ada:secret@saved"}', '{"url": "saved", "ca": "/gone"}'):
        path.write_text(damage)
        with pytest.raises(ValueError, match="comity login") as raised:
            connect()
        assert "secret" not in str(raised.value)


def test_secure_local_cluster_is_found_without_changing_the_process(connect, tmp_path):
    secrets = tmp_path / DEFAULT_DATA_DIR / "secrets"
    (secrets / pki_dir.ADMIN_PASSWORD_FILE).write_text("s3cret/@")
    (ca := secrets / tls.CA_CERTIFICATE_FILE).touch()
    with register_supervisor(DEFAULT_DATA_DIR, "rediss://local:1"):
        assert settings(connect(), "username", "password") == ["admin", "s3cret/@"]
        assert (os.environ["COMITY_CA"], login.current()) == ("", login.Login())
        assert resolve_url("") == seeds(connect())
    assert os.environ["COMITY_CA"] == login.current().ca == str(ca)


def test_keywords_override_what_was_found(connect, monkeypatch):
    Path("ca.crt").touch()
    monkeypatch.setenv("COMITY_CA", "ca.crt")
    monkeypatch.setenv("COMITY_URL", "rediss://ada:secret@one:1/2?socket_timeout=3")
    names = ("username", "password", "db", "socket_timeout", "ssl_ca_certs")
    assert settings(connect(), *names) == ["ada", "secret", 2, 3, "ca.crt"]
    assert settings(connect(username=None, password=None, db=None), *names[:3]) == ["ada", "secret", 2]
    assert settings(connect(password="other", db=0, socket_timeout=1), *names) == [
        None,
        "other",
        0,
        1,
        "ca.crt",
    ]


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ({"url": 7001}, "'localhost:7001'"),
        ({"url": "7001"}, "the URL is '7001'.*127.0.0.1:7001"),
        ({"port": 7001}, "pass a URL such as 'redis://HOST:PORT'"),
        ({"ssl": True}, "rediss://"),
        ({}, "^COMITY_URL is"),
    ],
)
def test_mistake_is_rejected_with_the_right_form(connect, monkeypatch, given, advice):
    monkeypatch.setenv("COMITY_URL", "http://ada:secret@one")
    with pytest.raises(ValueError, match=advice) as raised:
        connect(**given)
    assert "secret" not in str(raised.value)


def test_dir_shows_the_names_that_are_imported_on_demand():
    assert {"Client", "open", "connect", *comity.__all__} <= set(dir(comity))
