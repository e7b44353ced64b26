"""The manual's cutover and way back, with the real commands, a Redis server and a comity node."""

import json
import shlex
import signal
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest
import redis
from tests.support.cli_output import run_cli
from tests.support.followers import follower
from tests.support.import_sources import LIBRARY, contents, fill, raw_client, source_server
from tests.support.real_nodes import running_node
from tests.support.reference_server import server_program
from tests.support.waiting import until

from comity.ops.follow import choice
from comity.ops.follow.cutover_record import CutoverRecord
from comity.ops.transfer.servers import source_options
from comity.ops.transfer.target import Target

REDIS = server_program()
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(REDIS is None, reason="redis-server 7 is not installed"),
]


@pytest.fixture(autouse=True)
def private_directories(tmp_path, monkeypatch):
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("COMITY_URL", raising=False)


@contextmanager
def writer(port):
    """Append numbers to a list until the server refuses one, and yield those that it acknowledged."""
    written = []

    def write():
        with raw_client(port=port) as client, suppress(redis.ResponseError):
            while True:
                written.append(client.rpush("jobs", len(written)))
                time.sleep(0.002)

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    until("the writer writes", lambda: written)
    yield written
    thread.join(10)
    assert not thread.is_alive()


def printed_commands(output):
    return [shlex.split(line)[1:] for line in output.splitlines() if line.startswith("  comity ")]


def test_cutover_and_way_back_lose_no_acknowledged_write(tmp_path, capsys, monkeypatch):
    def refusal_on_another_machine(*words):
        with monkeypatch.context() as patch:
            patch.setenv("XDG_STATE_HOME", str(tmp_path / "elsewhere"))
            patch.setattr(choice, "open_follower", lambda *_: pytest.fail("the import has started"))
            code, _, errors = run_cli(capsys, *words)
        assert code == 2
        return errors

    with source_server(REDIS, "repl-diskless-sync-delay 0") as old_port, running_node(tmp_path) as node:
        new_port = node.start().ready().port
        old, new = raw_client(port=old_port), raw_client(port=new_port)
        old_url, new_url = f"redis://127.0.0.1:{old_port}", f"redis://localhost:{new_port}"
        forward = "import", old_url, "--url", new_url, "--follow"
        fill(old)
        old.function_load(LIBRARY)
        code, _, errors = run_cli(capsys, "import", new_url, "--url", old_url, "--follow", "--replace-all")
        assert (code, "the source is empty" in errors) == (2, True)
        with follower(*forward):
            code, _, errors = run_cli(
                capsys, "import", new_url, "--url", old_url, "--follow", "--replace-all"
            )
            assert (code, "still running" in errors) == (2, True)
        old.delete("empty")
        with follower(*forward) as process, writer(old_port) as written:
            assert len(list((tmp_path / "tmp").glob("comity-follow-*"))) == 1
            code, output, _ = run_cli(capsys, "cutover", "--url", f"redis://127.0.0.1:{new_port}")
            assert (code, process.wait(10)) == (0, 0)
        assert contents(new) == contents(old)
        assert (new.llen("jobs"), new.fcall("one", 0)) == (len(written), 1)

        code, _, errors = run_cli(capsys, *forward, "--replace-all")
        assert (code, "has finished" in errors) == (2, True)
        assert "has finished" in refusal_on_another_machine(*forward, "--replace-all")
        assert "finished with a cutover" in refusal_on_another_machine(*forward[:-1], "--match", "none*")
        lift, way_back = printed_commands(output)
        code, _, errors = run_cli(capsys, *way_back)
        assert (code, f"--lift {old_url}" in errors) == (2, True)
        assert run_cli(capsys, *lift)[0] == 0
        new.delete("list3", "jobs")
        monkeypatch.setenv("COMITY_URL", new_url)
        with follower(*way_back) as process, writer(new_port) as written:
            assert (run_cli(capsys, "cutover")[0], process.wait(10)) == (0, 0)
        assert contents(old) == contents(new)
        assert old.llen("jobs") == len(written)
        assert "has blocked the source" in refusal_on_another_machine(*way_back)
        with closing(Target(source_options(new_url))) as target:
            CutoverRecord(target).require_none()  # The cutover back has outdated it.
        assert not list((tmp_path / "tmp").glob("comity-follow-*"))


def test_source_without_psync_and_config_needs_its_writers_stopped(tmp_path, capsys):
    forbidden = [f'rename-command {name} ""' for name in ("CONFIG", "SYNC", "PSYNC")]
    with ExitStack() as stack:
        ports = [stack.enter_context(source_server(REDIS, *lines)) for lines in (forbidden, [])]
        old, new = (raw_client(port=port) for port in ports)
        forward = (
            "import",
            f"redis://127.0.0.1:{ports[0]}",
            "--url",
            f"redis://127.0.0.1:{ports[1]}",
            "--follow",
        )
        old.mset({"kept": 1, "deleted": 1})
        with follower(*forward) as process:
            process.send_signal(signal.SIGTERM)
            assert process.wait(10) == 128 + signal.SIGTERM
        assert not list((tmp_path / "tmp").glob("comity-follow-*"))
        assert run_cli(capsys, "cutover")[0] == 2
        with follower(*forward) as process:
            assert json.loads(run_cli(capsys, "cutover", "--status", "--json")[1])["final_scan_s"] > 0
            code, _, errors = run_cli(capsys, "cutover")
            assert (code, "has not blocked" in errors, "--writers-stopped" in errors) == (1, True, True)
            old.delete("deleted")
            assert (run_cli(capsys, "cutover", "--writers-stopped")[0], process.wait(10)) == (0, 0)
        assert new.keys() == [b"kept"]


def test_cutover_with_a_rejected_key_leaves_the_source_writable_unless_it_is_forced(capsys):
    settings = "repl-diskless-sync-delay 0"
    with source_server(REDIS, settings) as old_port, source_server(REDIS, "databases 1") as new_port:
        old = raw_client(port=old_port)
        raw_client(port=old_port, db=3).set("homeless", 1)
        urls = f"redis://127.0.0.1:{old_port}", "--url", f"redis://127.0.0.1:{new_port}"
        with follower("import", *urls, "--follow") as process:
            code, _, errors = run_cli(capsys, "cutover")
            assert (code, "homeless (database 3)" in errors, "has not blocked" in errors) == (1, True, True)
            assert old.set("later", 1)
            assert (run_cli(capsys, "cutover", "--force")[0], process.wait(10)) == (1, 1)
        assert raw_client(port=new_port).get("later") == b"1"


def test_cutover_blocks_nothing_until_the_destination_shows_its_evictions(capsys):
    with source_server(REDIS, "repl-diskless-sync-delay 0") as old_port, source_server(REDIS) as new_port:
        old, new = raw_client(port=old_port), raw_client(port=new_port)
        new.execute_command("ACL", "SETUSER", "default", "-info")
        urls = f"redis://127.0.0.1:{old_port}", "--url", f"redis://127.0.0.1:{new_port}"
        with follower("import", *urls, "--follow") as process:
            code, _, errors = run_cli(capsys, "cutover")
            assert (code, "denies INFO" in errors) == (1, True)
            assert old.set("later", 1)
            new.execute_command("ACL", "SETUSER", "default", "+info")
            assert (run_cli(capsys, "cutover")[0], process.wait(10)) == (0, 0)
        assert new.get("later") == b"1"


def test_cutover_reads_back_a_sample_from_redis(capsys):
    with source_server(REDIS, "repl-diskless-sync-delay 0") as old_port, source_server(REDIS) as new_port:
        raw_client(port=old_port).mset({"number": 1, "compressible": "x" * 100, "lost": 1})
        urls = f"redis://127.0.0.1:{old_port}", "--url", f"redis://127.0.0.1:{new_port}"
        with follower("import", *urls, "--follow"):
            raw_client(port=new_port).delete("lost")
            code, _, errors = run_cli(capsys, "cutover")
        differences = [line for line in errors.splitlines() if line.startswith("differs")]
        assert (code, differences) == (1, ["differs from the source: lost"])


def test_rejected_login_names_its_side(capsys):
    with source_server(REDIS) as open_port, source_server(REDIS) as closed_port:
        raw_client(port=closed_port).config_set("requirepass", "secret")
        opened, closed = (f"redis://127.0.0.1:{port}" for port in (open_port, closed_port))
        for side, source, url in (("source", closed, opened), ("destination", opened, closed)):
            code, _, errors = run_cli(capsys, "import", source, "--url", url)
            assert (code, f"the {side} rejected the login" in errors) == (2, True)


def test_resumed_import_refuses_a_source_that_has_become_empty(capsys):
    settings = "repl-diskless-sync-delay 0"
    with source_server(REDIS, settings) as old_port, source_server(REDIS, settings) as new_port:
        forward = "import", f"redis://127.0.0.1:{old_port}", "--url", f"redis://127.0.0.1:{new_port}"
        raw_client(port=old_port).set("a", 1)
        with follower(*forward, "--follow"):
            pass
        raw_client(port=old_port).flushall()
        code, _, errors = run_cli(capsys, *forward, "--follow")
        assert (code, "the source is empty" in errors) == (2, True)
        assert raw_client(port=new_port).get("a") == b"1"


@pytest.mark.parametrize("hidden", [[], ['rename-command PSYNC ""']], ids=["replicated", "scanned"])
def test_block_and_its_lifting_outlast_a_restart_of_the_source(capsys, hidden):
    def after_restart(check):
        saved = (directory / "server.conf").read_text().splitlines()
        with source_server(REDIS, *(each for each in saved if each.startswith(("min-", "notify")))) as port:
            check(raw_client(port=port))

    def rejects_writes(server):
        assert server.config_get("notify-keyspace-events")[1] == b""
        with pytest.raises(redis.ResponseError, match="NOREPLICAS"):
            server.set("late", 1)

    settings = "repl-diskless-sync-delay 0", "user app on >secret", *hidden
    with source_server(REDIS, *settings) as old_port, source_server(REDIS) as new_port:
        directory = Path(raw_client(port=old_port).config_get("dir")[1].decode())
        old_url = f"redis://127.0.0.1:{old_port}"
        with follower("import", old_url, "--url", f"redis://127.0.0.1:{new_port}", "--follow") as process:
            code, output, errors = run_cli(capsys, "cutover")
            assert (code, process.wait(10), "warning" in errors) == (0, 0, False)
        assert "not copied: user 'app'" in output
        after_restart(rejects_writes)
        assert run_cli(capsys, "cutover", "--lift", old_url)[0] == 0
        after_restart(lambda server: server.set("late", 1))


def test_cutover_names_a_source_that_cannot_save_its_block(capsys):
    with source_server(REDIS, "repl-diskless-sync-delay 0") as old_port, source_server(REDIS) as new_port:
        raw_client(port=old_port).execute_command("ACL", "SETUSER", "default", "-config|rewrite")
        with follower(
            "import", f"redis://127.0.0.1:{old_port}", "--url", f"127.0.0.1:{new_port}", "--follow"
        ):
            code, _, errors = run_cli(capsys, "cutover")
        assert (code, f"127.0.0.1:{old_port} will accept writes again" in errors) == (0, True)


def test_import_stands_in_for_a_replica_that_the_source_demands_only_on_request(capsys):
    settings = "repl-diskless-sync-delay 0", "min-replicas-to-write 1"
    with source_server(REDIS, *settings) as old_port, source_server(REDIS) as new_port:
        forward = "import", f"redis://127.0.0.1:{old_port}", "--url", f"127.0.0.1:{new_port}", "--follow"
        code, _, errors = run_cli(capsys, *forward)
        assert (code, "--count-as-replica" in errors) == (2, True)
        with follower(*forward, "--count-as-replica"):
            assert raw_client(port=old_port).set("a", 1)
