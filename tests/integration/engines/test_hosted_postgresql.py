"""`comity serve --backend` as the guide sets it up, on a PostgreSQL that demands TLS and a password."""

import re
import shutil
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import pytest
import redis
from tests.support.cli_output import output_of
from tests.support.real_nodes import DisposableProcess
from tests.support.waiting import until

from comity.chaos.targets.postgresql import find_bin_directory

GUIDE = Path(__file__).parents[3] / "docs/operating/external-backends.md"
PASSWORD = "hunter2 of clients"


@pytest.fixture(scope="module")
def url(postgresql, tmp_path_factory):
    folder, primary = tmp_path_factory.mktemp("hosted"), postgresql.primary
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        output_of("init", "--at", f"1={primary.host}")
    for suffix in ("crt", "key"):
        copy = shutil.copy(folder / f"comity-secrets/node-1/node.{suffix}", primary.data / f"server.{suffix}")
        shutil.chown(copy, primary.data.stat().st_uid)
    statements = re.search("```sql(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    postgresql.sql(statements.replace("comity", "own").replace("DATABASE-PASSWORD", "hunter2@/"))
    (primary.data / "pg_hba.conf").write_text("local all postgres trust\nhostssl all own samenet md5\n")
    postgresql.sql("ALTER SYSTEM SET ssl = on")
    postgresql.sql("SELECT pg_reload_conf()")
    return (
        f"postgres://own:hunter2%40%2F@{primary.host}:{primary.port}/postgres?sslmode=verify-full"
        f"&sslrootcert={folder}/comity-secrets/ca.crt&target_session_attrs=read-write"
    )


@pytest.fixture(scope="module")
def process(url, tmp_path_factory):
    variables = {"COMITY_BACKEND": url, "COMITY_SET_REQUIREPASS": PASSWORD, "COMITY_LOG_LEVEL": "debug"}
    process = DisposableProcess(tmp_path_factory.mktemp("process"), "", environment=variables)

    def is_denied():
        process.expect_running()
        with pytest.raises(redis.AuthenticationError):
            process.client.get("key")
        return True

    process.start()
    try:
        until("the very first reply", is_denied, 60, retry_on=redis.ConnectionError, pause_s=0.002)
        process.wait_for("ready node")
        yield process
    finally:
        process.kill()


@pytest.fixture
def client(process):
    with redis.Redis("127.0.0.1", process.port, password=PASSWORD, retry=None) as client:
        yield client


def status_of(process, path):
    try:
        response = urllib.request.urlopen(f"http://127.0.0.1:{process.admin_port}{path}")
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status


def reports(process, client):
    asked = "INFO everything,CONFIG GET *,CONFIG HISTORY,ACL LIST,COMITY.STATUS,COMITY.EVENTS,KEYSPACE LIST"
    commands = [*asked.split(","), "KEYSPACE INFO default", "KEYSPACE EXPLAIN default"]
    return str([client.execute_command(*each.split()) for each in commands]) + process.log.read_text()


def test_passwords_are_in_no_reply_log_or_row(url, process, client):
    assert client.set("key", "paid")
    dump = subprocess.check_output([find_bin_directory() / "pg_dump", "--schema", "own", url], text=True)
    assert b"paid".hex() in dump
    assert b"hunter2".hex() not in dump
    assert "hunter2" not in reports(process, client) + dump + output_of("keyspace", "stored", url)
    assert status_of(process, "/status") == 401


@pytest.mark.parametrize(
    "words",
    [
        ("ACL", "LOAD"),
        ("REPLICAOF", "NO", "WHERE"),
        ("LATENCY", "DOCTOR"),
        ("COMITY.RANGE", "default", "-", "+"),
        ("MOVE", "key", 1),
        ("SET", "k" * 3000, 1),
    ],
)
def test_reply_advises_nothing_that_the_process_rejects(client, words):
    (reply,) = client.pipeline(transaction=False).execute_command(*words).execute(raise_on_error=False)
    assert not re.search("SETUSER|CONFIG SET|KEYSPACE ALTER|comity export|raft(?!.*a cluster)", str(reply))


def test_probe_of_the_guide_fails_while_the_password_is_wrong(postgresql, process, client):
    assert status_of(process, "/readyz?writes") == 200
    postgresql.sql("ALTER ROLE own PASSWORD 'other'")
    postgresql.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'own'")
    until("the probe fails", lambda: status_of(process, "/readyz?writes") == 503)
    until("the reason is shown", lambda: "password authentication failed" in reports(process, client))
    assert "hunter2" not in reports(process, client)
    postgresql.sql("ALTER ROLE own PASSWORD 'hunter2@/'")
    until("the probe passes", lambda: status_of(process, "/readyz?writes") == 200)
