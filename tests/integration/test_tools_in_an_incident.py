"""The tools and the admin port of real nodes, without a quorum and with data that they must hide."""

import base64
import json
import tarfile
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest
from tests.support.cli_output import run_cli
from tests.support.real_nodes import NodeProcess, Nodes, running_cluster
from tests.support.waiting import until

import comity
from comity.node.status.quorum import RUNBOOK
from comity.ops import login

pytestmark = pytest.mark.slow

PLANTED = "planted"
KEYS = [f"staff:{PLANTED}-{number}" for number in range(9)]
TRACE = "0af7651916cd43dd8448eb211c80319c"
QUERIES = {"/trace": f"?id={TRACE}", "/key": f"?key={KEYS[0]}"}


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    monkeypatch.setattr(login, "_current", login.Login())
    monkeypatch.chdir(tmp_path)
    with running_cluster(tmp_path, 3) as nodes:
        call = nodes.all[0].connect()
        assert nodes.change("KEYSPACE", "CREATE", "staff", "PARTITION", "range") == b"OK"
        call("CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "10000")
        call("COMITY.TRACE", f"00-{TRACE}-b7ad6b7169203331-01")
        for key in KEYS:
            until("the write", lambda key=key: call("SET", key, f"{PLANTED} value") == b"OK")
        assert call("KEYSPACE", "ALTER", "staff", "SHARDS", "3") == b"OK"
        nodes.settle()
        for words in (
            "ACL SETUSER ops on >pw ~* &* +@all",
            "ACL SETUSER shop on >pw ~staff:a* ~staff:z* &* +@all",
            "AUTH ops pw",
            "ACL SETUSER default off",
        ):
            assert call(*words.split()) == b"OK"
        call("LPUSH", KEYS[0], PLANTED)
        call.close()
        yield nodes


def get(node: NodeProcess, user: str, path: str) -> tuple[int, str]:
    credentials = base64.b64encode(f"{user}:pw".encode()).decode()
    connection = HTTPConnection("127.0.0.1", node.admin, timeout=20)
    try:
        headers = {"Authorization": f"Basic {credentials}", "X-Requested-With": "test"}
        connection.request("GET", path + QUERIES.get(path, ""), headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def leaking_routes(node: NodeProcess, user: str) -> set[str]:
    paths = json.loads(get(node, user, "/no-such-page")[1])["error"].partition("paths: ")[2].split(", ")
    assert {"/cluster", "/metrics"} < set(paths)
    return {path for path in (*paths, "/livez", "/readyz") if PLANTED in get(node, user, path)[1]}


def bundle(capsys: pytest.CaptureFixture[str], url: str) -> str:
    assert not run_cli(capsys, "debug", "bundle", "--url", url, "-o", "bundle.tar.gz")[0]
    with tarfile.open("bundle.tar.gz") as archive:
        return "".join(archive.extractfile(entry).read().decode() for entry in archive)


def test_tools_hide_foreign_data_and_work_without_a_quorum(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    survivor, *others = nodes.all
    hosts = ",".join(f"127.0.0.1:{node.port}" for node in reversed(nodes.all))
    url = f"redis://ops:pw@{hosts}"
    assert leaking_routes(survivor, "ops") == {"/cluster", "/keys", "/key"}
    assert leaking_routes(survivor, "shop") == set()
    assert PLANTED not in bundle(capsys, url)
    assert RUNBOOK not in "".join(run_cli(capsys, "status", "--url", url)[1:])
    with comity.Client.from_url(f"redis://shop:pw@{hosts}") as shop:
        assert [shop.incr(key) for key in ("staff:a", "staff:z", "staff:z")] == [1, 1, 2]

    def check_survivor() -> None:
        until("the lease to end", lambda: get(survivor, "ops", "/key")[1].count("check permissions"))
        for command, shown in (("status", "unreachable"), ("logs", "node 1"), ("doctor", ""), ("alerts", "")):
            code, out, err = run_cli(capsys, command, "--url", url)
            assert (bool(code), shown in out) == (command != "logs", True), command
            assert "the quorum is lost: node 1 reaches 1 of 3 voters" in out + err
            assert RUNBOOK in out + err
        files = bundle(capsys, url)
        assert [word for word in (PLANTED, "has lost its quorum") if word in files] == []
        assert "the quorum is lost" in files
        assert json.loads(get(survivor, "ops", "/cluster")[1])["quorum_lost"]
        assert get(survivor, "ops", "/metrics")[0] == 200
        assert leaking_routes(survivor, "ops") == set()

    for node in others:
        node.kill()
    check_survivor()
    survivor.kill()
    survivor.start()
    until("the restart", lambda: "no node is reachable" not in run_cli(capsys, "status", "--url", url)[2])
    check_survivor()
    assert "user or password" in run_cli(capsys, "status", "--url", f"redis://ops:no@{hosts}")[2]
    assert "comity recover" in run_cli(capsys, *RUNBOOK.strip("`").split()[1:])[1]
