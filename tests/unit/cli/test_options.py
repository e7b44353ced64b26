"""Option names are consistent across commands, and removed names are refused."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import pytest
from tests.support.cli_output import run_cli
from typer.main import get_command

from comity.cli.main import COMMANDS, SECTIONS, application
from comity.ops.cluster_lookup import DEFAULT_NODES
from comity.ops.redis_connection import resolve_url, url_argument

GONE = ("--level", "--node", "--admin")
"""Option names that only `comity serve` may still have."""


def every_command() -> Iterator[tuple[str, Any]]:
    root: Any = get_command(application(COMMANDS))
    for name, command in root.commands.items():
        inner: Mapping[str, Any] = getattr(command, "commands", {})
        yield from ((f"{name} {part}", each) for part, each in inner.items())
        if not inner:
            yield name, command


@pytest.mark.slow
def test_option_names_are_consistent_across_commands() -> None:
    for name, command in every_command():
        if name == "serve":
            continue
        options = {option: each for each in command.params for option in each.opts}
        assert not set(GONE) & set(options), name
        if "--json" in options:
            assert options["--json"].is_flag, name
        if "--url" in options:
            assert options["--url"].envvar == "COMITY_URL", name


@pytest.mark.slow
def test_every_command_that_reports_has_json() -> None:
    reporting = {name for name, command in every_command() if any("--json" in p.opts for p in command.params)}
    silent = {
        "up",
        "down",
        "serve",
        "etcd",
        "kill",
        "rebuild",
        "debug bundle",
        "new protocol",
        "new exercise",
    }
    silent |= {f"keyspace {word}" for word in ("alter", "attach", "create", "drop", "isolate", "lead")}
    silent |= {"cli", "manual", "encryption-keys cluster-key"}  # They print replies, Markdown and a key.
    changes = {f"member {word}" for word in ("add", "update", "promote", "remove", "transfer")}
    changes |= {f"certs {word}" for word in ("issue", "renew", "revoke")} | {"init", "encryption-keys rotate"}
    changes |= {f"config {word}" for word in ("reset", "set", "undo")} | {"upgrade finalize", "fix-clock"}
    changes |= {f"user {word}" for word in ("add", "password", "remove")} | {"token issue", "token revoke"}
    changes |= {f"charter {word}" for word in ("amend", "apply", "create", "upgrade")}
    changes |= {f"backup {word}" for word in ("start", "run", "stop")}
    changes |= {"login", "logout", "upgrade backend", "upgrade hold", "upgrade resume", "renumber"}
    changes |= {name for name, _ in every_command() if name.startswith("deploy ")}
    assert reporting == {name for name, _ in every_command()} - silent - changes - {"audit verify", "changes"}


@pytest.mark.parametrize(
    ("url", "addresses"),
    [
        ("", list(DEFAULT_NODES)),
        ("redis://a:7001", ["a:7001"]),
        ("redis://a:1,b:2,[::1]:3/0", ["a:1", "b:2", "[::1]:3"]),
        ("a:1", ["a:1"]),
        ("redis://localhost", ["localhost:6379"]),
        ("redis://[::1]", ["[::1]:6379"]),
    ],
)
def test_a_url_names_one_node_or_several(url: str, addresses: list[str]) -> None:
    assert resolve_url(url) == addresses


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("stauts",), "comity: No such command 'stauts'. Did you mean 'status'?"),
        (("keyspace", "lst"), "comity keyspace: No such command 'lst'. Did you mean 'list'?"),
        (("explain", "--replicass", "3"), "comity explain: No such option: --replicass"),
        (("explain", "--url"), "comity explain: Option '--url' requires an argument."),
        (("member", "remove"), "comity member remove: Missing argument 'node'."),
        (("member", "remove", "x"), "comity member remove: Invalid value for 'node'"),
        (("up", "--nodes", "0"), "comity up: Invalid value for '--nodes'"),
    ],
)
def test_usage_error_is_one_line_that_points_to_help(
    capsys: pytest.CaptureFixture[str], words: tuple[str, ...], expected: str
) -> None:
    code, out, err = run_cli(capsys, *words)
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert err.startswith(expected)
    assert err.endswith("--help'.\n")


@pytest.mark.parametrize("words", [(), ("member",), ("keyspace",), ("help",), ("status", "--help")])
def test_help_fits_80_columns(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    code, out, err = run_cli(capsys, *words)
    assert (code, err) == (0, "")
    assert out.startswith("Usage: comity")
    assert max(map(len, out.splitlines())) <= 80
    assert "..." not in out.partition("Commands:")[2]


def test_help_lists_every_command_once_under_six_headings(capsys: pytest.CaptureFixture[str]) -> None:
    _, out, _ = run_cli(capsys, "--help")
    listed = out[out.index("\nRun:") :]
    assert re.findall(r"^(\w+):$", listed, re.MULTILINE) == [
        "Run",
        "Operate",
        "Secure",
        "Data",
        "Verify",
        "Learn",
    ]
    assert re.findall(r"^  ([a-z-]+)  ", listed, re.MULTILINE) == [
        name for each in SECTIONS.values() for name in each
    ]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", sorted({*COMMANDS, *dict(every_command())}))
def test_every_command_has_an_example_in_its_help(capsys: pytest.CaptureFixture[str], name: str) -> None:
    code, out, _ = run_cli(capsys, *name.split(), "--help")
    assert code == 0
    example = re.search(r"^ *Examples?:\n((?: +\S.*\n)+)", out, re.MULTILINE)
    assert example is not None
    assert f"comity {name}" in example[1]


@pytest.mark.slow
def test_help_imports_no_command() -> None:
    code = "import sys, atexit; from comity.cli.main import main; "
    code += "atexit.register(lambda: print(*sys.modules)); main(['--help'])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not {module for module, _ in COMMANDS.values()} & set(done.stdout.split())


@pytest.mark.parametrize(
    "words",
    [
        *("keys", "watch", "member move", "encryption-keys change", "new sheet", "alerts --hear=x"),
        *("up --watch", "up --no-watch", "serve --invitation=x", "serve --key-file=x", "status --admin=x"),
        *("member list --admin=x", "bench --host=x", "bench --port=1", "keyspace list --node=x"),
        *("explain --node=x", "explain --level=x", "measure --node=x", "measure --level=x"),
    ],
)
def test_removed_command_or_option_exits_with_2(capsys: pytest.CaptureFixture[str], words: str) -> None:
    code, out, err = run_cli(capsys, *words.split(), "--help")
    assert (code, out) == (2, "")
    assert "No such" in err


def test_serve_takes_the_join_token(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    given: dict[str, Any] = {}
    monkeypatch.setattr("comity.cli.serve._serve", lambda config, flags, *_: given.update(flags))
    assert run_cli(capsys, "serve", "--join-token", "secret")[0] == 0
    assert given["invitation"] == "secret"


def test_cluster_url_is_read_from_environment(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COMITY_URL", "redis://127.0.0.1:1")
    code, _, err = run_cli(capsys, "keyspace", "list")
    assert code == 1
    assert "no node is reachable at 127.0.0.1:1; " in err
    code, out, _ = run_cli(capsys, "explain", "--replication", "raft", "--json")
    assert (code, json.loads(out)["replication"]) == (0, "raft")


def test_suggested_command_repeats_url_unless_it_is_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    assert url_argument("") == ""
    assert url_argument("redis://a:1") == " --url redis://a:1"
    monkeypatch.setenv("COMITY_URL", "redis://a:1")
    assert url_argument("redis://a:1") == ""


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("comity sta", ["status"]),
        ("comity member re", ["remove"]),
        ("comity explain --replication p", ["paxos", "primary-backup"]),
        ("comity keyspace create carts --consistency s", ["sequential", "session"]),
        ("comity simulate --replication quorum-e", ["quorum-eventual"]),
        ("comity status --w", ["--watch", "--wait"]),
        ("comity explain c", []),
    ],
)
def test_a_shell_completes_commands_options_and_values(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, typed: str, offered: list[str]
) -> None:
    monkeypatch.setenv("COMITY_URL", "redis://127.0.0.1:1")
    monkeypatch.setenv("_COMITY_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", typed)
    monkeypatch.setenv("COMP_CWORD", str(len(typed.split()) - 1))
    code, out, err = run_cli(capsys)
    assert (code, out.split(), err) == (0, offered, "")
