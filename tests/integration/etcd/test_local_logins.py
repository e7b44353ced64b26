"""The fronts of `comity up --etcd` keep serving once the cluster needs a login."""

from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from tests.support.etcd_front import front_on

from comity.cli import default_user
from comity.ops import login
from comity.ops.local import fronts

pytestmark = pytest.mark.no_processes


@pytest.fixture
def up(site, tmp_path, monkeypatch):
    """A supervisor of one front. It starts no process, and lists the URLs that they would get."""
    urls, address = [], urlsplit(site.store.url).netloc

    class Child(fronts.Child):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.log.touch()
            urls.append(arguments[-1]["COMITY_URL"])

        start = terminate = wait_or_kill = lambda *_: None

    monkeypatch.setattr(fronts, "Child", Child)
    monkeypatch.setattr(login, "_current", login.Login())
    monkeypatch.setattr(default_user, "_local_cluster", lambda _: tmp_path)
    monkeypatch.delenv("COMITY_URL", raising=False)
    supervisor = fronts.Fronts(tmp_path, print, restart=True)
    site.run("ACL SETUSER admin on >admin ~* &* +@all")
    return SimpleNamespace(
        urls=urls,
        address=address,
        supervisor=supervisor,
        update=lambda: supervisor.run_only({1: []}, lambda _: address),
    )


def test_closing_the_default_user_gives_the_fronts_their_own(site, up):
    up.update()
    default_user.close_default(f"redis://admin:admin@{up.address}")
    login.use(login.Login())
    up.update()
    up.update()
    assert [urlsplit(each).username for each in up.urls] == [None, "etcd-front"]
    with front_on(up.urls[-1]) as front:
        client = site.client(front)
        token = client.call("Authenticate", name="admin", password="admin").token
        assert client.call("Put", token=token, key=b"k").header.revision
        assert client.call("Range", key=b"k").message == "etcdserver: user name is empty"


@pytest.mark.parametrize("closing", ["ACL SETUSER default off", "CONFIG SET requirepass secret"])
def test_closed_cluster_without_a_user_for_fronts_takes_the_login_in_comity_url(
    site, up, monkeypatch, closing
):
    """So does a restored cluster, whose directory has no files with passwords."""
    own = f"redis://admin:admin@{up.address}"
    monkeypatch.setenv("COMITY_URL", own)
    up.update()  # While the cluster is open, that may be a user with few rights.
    site.run(closing)
    for url in ("redis://admin:elsewhere@127.0.0.1:1", "nonsense", own):
        monkeypatch.setenv("COMITY_URL", url)
        up.update()
    assert up.urls == [f"redis://{up.address}", own]


def test_front_that_fails_without_a_login_says_how_to_give_one(site, up, monkeypatch, capsys):
    """`comity login` cannot help, because the cluster stops."""
    monkeypatch.setattr(fronts.Child, "exit_code", 1)
    monkeypatch.setattr(fronts.Child, "describe_exit", lambda _: "exited")
    up.update()
    assert not up.supervisor.wait_ready(60, lambda: False)
    assert capsys.readouterr().out == "exited\n"
    site.run("ACL SETUSER default off")
    assert not up.supervisor.wait_ready(60, lambda: False)
    assert f"COMITY_URL=redis://admin:PASSWORD@{up.address}" in capsys.readouterr().out
