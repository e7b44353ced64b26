"""No command prints a client's text so that it controls the terminal, or forges a line of output."""

import pytest
from tests.support.cli_output import run_in_process
from tests.support.real_nodes import RespConnection, running_cluster

WORD = "MARK\x1b]0;x\x07\x9b\u202e"
TEXT = f"{WORD}\r\nFORGED"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("marked")
    with running_cluster(directory, audit=directory / "audit") as nodes:
        send = RespConnection(nodes.all[0].port)
        for words in (
            ("CONFIG", "SET", "comity-audit-commands", "set", "slowlog-log-slower-than", "0"),
            ("AUTH", TEXT, "wrong"),
            ("ACL", "SETUSER", WORD, "on", ">pw", f"~{WORD}", "~*", "+@all"),
            ("ACL", "SETUSER", "other", f"~{WORD}"),
            ("ACL", "SETUSER", WORD, "on", ">pw", "~*", "+@all"),
            ("AUTH", WORD, "pw"),
            ("CONFIG", "SET", "comity-audit-commands", f"set del={WORD}"),
            ("SET", TEXT, TEXT),
            ("FLUSHDB",),
            ("SET", TEXT, TEXT),
            ("KEYSPACE", "CREATE", TEXT),
            (TEXT,),
        ):
            send.send(*words)
            send.reply()
        yield nodes.all[0]
        send.socket.close()


@pytest.mark.parametrize(
    ("command", "shows_it"),
    [
        ("user list", True),
        ("config get", True),
        ("config history", True),
        ("cli --no-raw KEYS *", True),
        ("cli --no-raw SLOWLOG GET 100", True),
        ("cli --no-raw CLIENT LIST", True),
        ("cli TEXT", True),
        ("keyspace info WORD", True),
        ("diff URL/0 URL/1", True),
        ("audit show AUDIT", True),
        *(
            (each, False)
            for each in ("trace GET TEXT", "status", "logs", "alerts", "shards", "keyspace list")
        ),
    ],
)
def test_marked_text_is_escaped(node, monkeypatch, command, shows_it):
    monkeypatch.setenv("COMITY_URL", url := f"redis://127.0.0.1:{node.port}")
    values = {"TEXT": TEXT, "WORD": WORD, "AUDIT": node.flags["audit"]}
    done = run_in_process(*(values.get(word) or word.replace("URL", url) for word in command.split()))
    printed = done.stdout + done.stderr
    assert "--help" not in printed
    assert "MARK" in printed or not shows_it
    assert printed.replace("\n", "").isprintable()
    assert "\nFORGED" not in printed
