"""The output and exit codes of `comity explain` and `comity keyspace` without a cluster."""

import json
from collections.abc import Callable
from typing import NamedTuple

import pytest

from comity.cli.main import main
from comity.ops.errors import CommandError
from comity.ops.redis_connection import parse_options
from comity.protocols.engine.contract import EngineError


class Done(NamedTuple):
    exit_code: object
    output: str
    stderr: str


Run = Callable[..., Done]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.delenv("COMITY_URL", raising=False)

    def run(*words: str) -> Done:
        with pytest.raises(SystemExit) as ended:
            main(words)
        return Done(ended.value.code, *capsys.readouterr())

    return run


def test_hypothetical_keyspace_is_explained_without_cluster(run: Run) -> None:
    done = run(
        "explain",
        "--replication",
        "chain",
        "--replicas",
        "5",
        "--option",
        "reads=confirm",
        "--consistency",
        "session",
        "--details",
    )
    assert done.exit_code == 0
    assert done.output.startswith("a keyspace: chain, session, 5 replicas")
    assert "reads = confirm" in done.output


@pytest.mark.parametrize("mode", ["raft", "gossip", "byzantine"])
def test_five_lines_are_printed_and_the_rest_on_request(run: Run, mode: str) -> None:
    summary, hint = run("explain", "--replication", mode).output.split("\n\n")
    labels = [line.split()[0] for line in summary.splitlines()[1:]]
    assert labels == ["reads", "durability", "availability", "partition", "commands"]
    assert hint.startswith("Add --details")
    assert hint.count("\n") == 1
    assert run("explain", "--replication", mode, "--details").output.startswith(f"{summary}\n\ndetails\n")


def test_summary_says_that_lease_reads_rely_on_clocks(run: Run) -> None:
    assert "clock" not in run("explain", "--replication", "raft").output
    text = run("explain", "--replication", "raft", "--option", "lease_reads=true").output
    assert "clock" in text
    assert "always" not in text


def test_summary_of_a_keyspace_keeps_its_warnings(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    explained = json.loads(run("explain", "--replication", "raft", "--json").output)
    explained |= {"name": "carts", "ineffective_settings": ["maxmemory has no effect"]}
    monkeypatch.setattr("comity.cli.explain.execute", lambda *_: json.dumps(explained))
    assert "\nwarning        maxmemory has no effect\n" in run("explain", "carts").output


@pytest.mark.parametrize(("name", "is_mode"), [("Raft", True), ("carts", False)])
@pytest.mark.parametrize("form", [(), ("--details",), ("--json",)])
def test_mode_in_the_place_of_a_keyspace_gets_advice(
    run: Run, monkeypatch: pytest.MonkeyPatch, name: str, is_mode: bool, form: tuple[str, ...]
) -> None:
    def one_node(url: str) -> None:
        raise CommandError("no node is reachable", 1)

    monkeypatch.setattr("comity.ops.redis_connection.one_node", one_node)
    done = run("explain", name, *form)
    assert (done.exit_code, "no node is reachable" in done.stderr) == (1, True)
    assert ("`comity explain --replication raft`" in done.stderr) == is_mode


def test_summary_says_that_a_backend_could_not_be_inspected(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect(url: str) -> None:
        raise EngineError("no reply")

    monkeypatch.setattr("comity.server.external.connect", connect)
    done = run("explain", "--replication", "engine", "--option", "url=etcd://backend.invalid:2379")
    assert "could not be inspected: no reply" in " ".join(done.output.split())


def test_json_output_reflects_options(run: Run) -> None:
    done = run(
        "explain",
        "--replication",
        "Primary-Backup",
        "--option",
        "mode=async",
        "--option",
        "loss-entries=9",
        "--json",
    )
    found = json.loads(done.output)
    assert done.exit_code == 0
    assert (found["replication"], found["level"], found["replicas"]) == ("primary-backup", "eventual", 3)
    assert found["loss"]["entries"] == 9


def test_metadata_group_may_have_more_voters_than_keyspace_has_replicas(run: Run) -> None:
    found = json.loads(run("explain", "--replication", "chain", "--voters", "5", "--json").output)
    assert (found["crash_faults"], found["voters"]) == (2, 5)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), "name a keyspace of a running cluster, or describe one with --replication"),
        (("carts", "--replication", "raft"), "omit either the name or --replication"),
        (("carts", "--consistency", "session"), "omit either the name or --replication"),
        (("--replication", "pax"), "unknown replication mode 'pax'; choose one of: byzantine, chain,"),
        (("--replication", "raft", "--option", "reads"), "option 'reads' must be name=value"),
        (("--replication", "raft", "--option", "=1"), "option '=1' must be name=value"),
        (("--replication", "raft", "--option", "speed=1"), "raft has no option 'speed'; valid options:"),
        (("--replication", "gossip", "--consistency", "linearizable"), "gossip is not linearizable:"),
        (("carts", "--url", "a:b"), "--url is 'a:b'; it must be redis://HOST:PORT"),
        (("carts", "--url", "redis://a:0"), "'a:0' is not HOST:PORT"),
        (("carts", "--url", "http://a:1"), "rediss:// with TLS"),
        (("carts", "--url", "redis://me@a:1"), "a user without a password"),
        (("carts", "--url", "redis://a:1/x"), "is not a database number"),
    ],
)
def test_bad_input_is_one_clear_line_and_exits_2(run: Run, arguments: tuple[str, ...], expected: str) -> None:
    done = run("explain", *arguments)
    assert done.exit_code == 2
    assert expected in done.stderr
    assert done.stderr.count("\n") == 1
    assert done.stderr.startswith("comity explain: ")


@pytest.mark.parametrize(
    "arguments",
    [
        ("list",),
        ("info", "carts"),
        ("create", "carts"),
        ("drop", "carts"),
        ("alter", "carts", "--replicas", "3"),
    ],
)
def test_unreachable_cluster_is_reported_with_address_and_exits_1(
    run: Run, arguments: tuple[str, ...]
) -> None:
    done = run("keyspace", *arguments, "--url", "redis://127.0.0.1:1")
    assert done.exit_code == 1
    assert done.stderr.startswith("comity keyspace: no node is reachable at 127.0.0.1:1; start")
    assert "set its address with --url or COMITY_URL" in done.stderr


def test_alter_without_options_exits_2(run: Run) -> None:
    done = run("keyspace", "alter", "carts")
    assert done.exit_code == 2
    assert "nothing to change; pass an option such as --consistency" in done.stderr


def test_option_names_are_normalized() -> None:
    assert parse_options(["Loss-Entries= 9", "mode=async"]) == {"loss_entries": "9", "mode": "async"}
    assert parse_options(None) == {}
