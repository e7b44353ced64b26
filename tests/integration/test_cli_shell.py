"""`comity cli` against a real node: one command, piped input and the prompt."""

import io
import os
import pty
import select
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
import redis
from tests.support.cli_output import run_cli
from tests.support.real_nodes import running_cluster
from tests.support.waiting import until

from comity.chaos.ports import free_ports

PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("node"), engine="memory") as nodes:
        yield nodes.all[0].port


@pytest.fixture
def store(port, monkeypatch):
    monkeypatch.setenv("COMITY_URL", f"redis://127.0.0.1:{port}")
    with redis.Redis("127.0.0.1", port) as client:
        client.flushall()
        yield client


@contextmanager
def started(*words, **streams):
    with subprocess.Popen([sys.executable, "-m", "comity", "cli", *words], **PIPES | streams) as process:
        try:
            yield process
        finally:
            process.kill()


def cli(*words, piped=b""):
    with started(*words) as process:
        out, err = process.communicate(piped, timeout=60)
    return process.returncode, out, err


def read_until(descriptor, text):
    seen = bytearray()

    def has_text():
        if select.select([descriptor], [], [], 0)[0]:
            seen.extend(os.read(descriptor, 4096))
        return text in seen

    until(f"the output has {text}", has_text, 60)


def test_words_after_the_command_reach_the_server_unchanged(store):
    words = [b"-1", b"--raw=yes", b"--url", b"--help", b"--", b"a b", b"", b"\xff"]
    assert cli("RPUSH", "list", *words) == (0, b"8\n", b"")
    assert store.lrange("list", 0, -1) == words


def test_error_reply_goes_to_standard_error_and_fails(store):
    store.set("name", "ada")
    code, out, err = cli("--no-raw", "INCR", "name")
    assert (code, out, err) == (1, b"", b"(error) ERR value is not an integer or out of range\n")
    assert cli(piped=b"MULTI\nINCR name\nEXEC\nPING\n")[0] == 1


def test_first_reachable_node_and_the_database_of_the_url_are_used(store, port):
    closed = f"127.0.0.1:{free_ports(1)[0]}"
    assert cli("--url", f"redis://{closed},127.0.0.1:{port}/2", "SET", "k", "v")[0] == 0
    assert cli(piped=b"EXISTS k\nSELECT 2\nGET k")[1] == b"0\nOK\nv\n"
    code, _, err = cli("--url", f"redis://{closed}", "PING")
    assert (code, b"no node is reachable" in err) == (1, True)


@pytest.mark.parametrize(
    ("ending", "code"),
    [(b"", 1), (b'SET b "2\nEXEC\n', 2), (b"SET b 2\0 NX\nEXEC\n", 2), (b"client reply off\nEXEC\n", 2)],
)
def test_transaction_with_a_missing_line_has_no_effect(store, ending, code):
    assert cli(piped=b"MULTI\nSET a 1\n" + ending)[0] == code
    assert store.dbsize() == 0


@pytest.fixture
def piped(capsys, monkeypatch):
    """Return a function that runs `comity cli` in this process, with the given input."""

    def run(lines):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(lines)))
        return run_cli(capsys, "cli")

    return run


@pytest.mark.parametrize(
    "line",
    [
        b"select 99",
        b"AUTH ada no",
        b"HELLO 3 AUTH ada no",
        b"MULTI 1",
        b"WATCH",
        b"COMITY.PIN",
        b"COMITY.SESSION no",
    ],
)
def test_input_stops_at_a_failed_command_that_later_lines_rely_on(store, piped, line):
    code, _, err = piped(b"NOSUCH\nSET before 1\n%b\nSET after 1\n" % line)
    assert (code, store.keys()) == (1, [b"before"])
    assert "line 3" in err


@pytest.mark.parametrize("name", [b"SUBSCRIBE", b"punsubscribe"])
def test_transaction_cannot_have_more_replies_than_commands(store, piped, name):
    assert piped(b"MULTI\nSET a 1\n%b one two\nEXEC\n" % name)[0] == 2
    assert store.dbsize() == 0


def test_help_for_a_command_names_the_command_that_describes_it(store, piped):
    code, out, _ = piped(b"help set\n")
    assert (code, "COMMAND DOCS" in out) == (0, True)


@pytest.mark.skipif(not shutil.which("redis-cli"), reason="redis-cli is not installed")
@pytest.mark.parametrize("protocol", [2, 3])
def test_output_is_that_of_redis_cli(store, port, protocol):
    lines = rb"""SET "a b" "\x00\xe9\n'"
        GET 'a b'
        GET missing
        RPUSH list 1 2 3 4 5 6 7 8 9 10
        LRANGE list 0 -1
        LRANGE missing 0 -1
        MULTI
        HSET hash field value
        HGETALL hash
        ZINCRBY scores 1.5 ada
        XADD stream 1-1 field value
        XRANGE stream - +
        EXEC
        FLUSHALL
        """.rstrip()
    command = ["redis-cli", "-p", str(port), "--no-raw", *["-3"] * (protocol == 3)]
    expected = subprocess.run(command, input=lines, capture_output=True, check=True).stdout
    code, out, _ = cli("--no-raw", piped=b"HELLO %d\nPING\n%b" % (protocol, lines))
    assert (code, out.partition(b"PONG\n")[2]) == (0, expected)


def test_replies_stay_with_their_commands_after_unsubscribing(store):
    assert cli(piped=b"UNSUBSCRIBE a b\nPING\n")[1].endswith(b"b\n0\nPONG\n")


@pytest.mark.parametrize("hello", [b"", b"HELLO 3\n"])
def test_subscription_prints_messages_until_it_is_interrupted(store, hello):
    with started(preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL)) as process:
        process.stdin.write(hello + b"SUBSCRIBE news sport\n")
        process.stdin.flush()
        read_until(process.stdout.fileno(), b"sport\n2\n")
        store.publish("news", "hello")
        read_until(process.stdout.fileno(), b"message\nnews\nhello\n")
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
        assert b"Traceback" not in process.stderr.read()


def test_blocking_command_outlasts_the_handshake_timeout(store):
    assert cli("--no-raw", "BLPOP", "jobs", "5.5") == (0, b"(nil)\n", b"")


def test_lost_connection_ends_the_session_without_repeating_anything(store):
    with started() as process:
        process.stdin.write(b"CLIENT ID\nBLPOP jobs 0\nSET later 1\n")
        process.stdin.flush()
        client = int(process.stdout.readline())
        until("BLPOP is blocked", lambda: "b" in store.client_list(client_id=[str(client)])[0]["flags"])
        store.client_kill_filter(_id=client)
        _, err = process.communicate(timeout=60)
    assert (process.returncode, b"may or may not have taken effect" in err) == (1, True)
    assert not store.exists("later")


def test_prompt_shows_database_and_transaction_and_survives_errors(store, port, monkeypatch):
    monkeypatch.setenv("PYTHONIOENCODING", "utf-8:strict")  # As in a locale such as en_US.UTF-8.
    ours, theirs = pty.openpty()
    dialogue = [
        (b"SELECT 1", b"[1]> "),
        (b'GET "k', b"unbalanced quotes"),
        (b"MULTI", b"[1](TX)> "),
        (b"SET k v", b"QUEUED"),
        (b"EXEC", b"1) OK"),
        (b"NOSUCH", b"(error) ERR"),
        (b"GET k", b'"v"'),
        (b"ECHO \xff", b'"\\xff"'),
    ]
    with open(ours, "wb", 0) as keys, open(theirs, "rb"), started(**dict.fromkeys(PIPES, theirs)) as process:
        read_until(ours, b":%d> " % port)
        for typed, shown in dialogue:
            keys.write(typed + b"\n")
            read_until(ours, shown)
        keys.write(b"quit\n")
        assert process.wait(60) == 0


def test_node_sees_an_application_and_not_one_of_its_own_tools(store):
    assert b" lib-name=comity-cli " in cli("CLIENT", "INFO")[1]
