"""Sizes, durations, booleans, log levels and times mean the same wherever they are typed."""

import io
import sys

import pytest

from comity.cli import serve, user
from comity.cli.main import main
from comity.cli.value_options import duration_option, size_option
from comity.keyspaces.catalogue import KeyspaceError
from comity.keyspaces.options import checked_options
from comity.node.runtime.dynamic_config import SettingError, parse_setting
from comity.parsing.scalars import InvalidValueError, parse_duration, parse_size
from comity.parsing.times import parse_start_ms, parse_time_ms
from comity.protocols import load as load_protocols
from comity.server.config import load
from comity.server.errors import SettingsError
from comity.simulator import schedule_text
from comity.simulator.runtime import topologies

PROTOCOLS = load_protocols()
NOW_MS = 1_797_503_465_000
"""2026-12-17 10:31:05 UTC."""


def run(*words):
    with pytest.raises(SystemExit) as end:
        main(words)
    return end.value.code


@pytest.mark.parametrize(
    ("text", "size"),
    [
        *[("1GiB", 1 << 30), ("512Mi", 512 << 20), ("1g", 10**9), ("1gb", 1 << 30), ("1.5 GB", 3 << 29)],
        *[("2000000", 2_000_000), ("2000000b", 2_000_000), ("1t", 10**12)],
    ],
)
def test_size_means_the_same_everywhere(text, size):
    assert load(None, {}, {"COMITY_CACHE_BYTES": text}).cache_bytes == size
    assert parse_setting("maxmemory", text)[1] == parse_setting("comity-bytes-per-user", text)[1] == str(size)
    assert checked_options(PROTOCOLS["quorum"], {"hint_bytes": text}) == {"hint_bytes": size}
    assert size_option("", "MiB").parser(text) == (size if text.isdigit() else size >> 20)


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("100ms", 100),
        ("4m", 240_000),
        ("1 second", 1000),
        ("1m30s", 90_000),
        ("0.29 S", 290),
        ("2 mins", 120_000),
    ],
)
def test_duration_means_the_same_everywhere(text, ms):
    settings = load(None, {}, {"COMITY_STOP_TIMEOUT_S": text, "COMITY_BOUNDS_OUTPUT_PATIENCE_NS": text})
    assert (settings.stop_timeout_s, settings.bounds["output_patience_ns"]) == (ms / 1000, ms * 10**6)
    assert parse_setting("busy-reply-threshold", text)[1] == str(ms)
    assert checked_options(PROTOCOLS["quorum"], {"hint_expiry_ns": text}) == {"hint_expiry_ns": ms * 10**6}
    assert duration_option("").parser(text) == ms / 1000
    [fault] = schedule_text.read(f"At {text} node 1 crashes for {text}.", 3, {}).faults
    assert (fault.at_ms, fault.duration_ms) == (ms, ms)
    assert parse_time_ms(f"{text} ago", NOW_MS) == parse_start_ms(text, NOW_MS) == NOW_MS - ms


@pytest.mark.parametrize(
    ("text", "wanted"), [("yes", True), ("ON", True), ("1", True), ("False", False), ("no", False)]
)
def test_boolean_means_the_same_everywhere(text, wanted, monkeypatch):
    settings = load(None, {}, {"COMITY_INSECURE": text, "COMITY_RAFT_PRE_VOTE": text})
    assert (settings.insecure, settings.raft["pre_vote"]) == (wanted, wanted)
    assert parse_setting("comity-balance", text)[1] == ("yes" if wanted else "no")
    assert checked_options(PROTOCOLS["quorum"], {"read_repair": text}) == {"read_repair": wanted}
    flags = {}
    monkeypatch.setattr(serve, "_serve", lambda config, given, *_: flags.update(given))
    assert run("serve", f"--insecure={text}", f"--joining={text}", "--cluster", "--gateway=x") == 0
    assert (flags["insecure"], flags["joining"], flags["cluster"]) == (wanted, wanted, "--gateway=x")


@pytest.mark.parametrize(("text", "level"), [("INFO", "info"), ("Warn", "warning"), ("notice", "info")])
def test_log_level_has_the_usual_spellings(text, level):
    assert load(None, {}, {"COMITY_LOG_LEVEL": text}).log_level == level


def test_bare_number_keeps_the_unit_of_its_setting():
    assert parse_setting("slowlog-log-slower-than", "-1")[1] == "-1"
    assert parse_setting("timeout", "300")[1] == "300"
    assert duration_option("", "m").parser("2") == duration_option("", "m").parser("120s") == 2


def test_topology_accepts_delays_with_units():
    text = b'nodes = ["a", "b"]\ninside_ms = "250us"\n[one_way_ms]\na = {b = "0.02 s"}'
    topology = topologies.parse(text, "t.toml", json=False)
    assert (topology.inside_us, topology.between_us["b"]["a"]) == (250, 20_000)


@pytest.mark.parametrize(
    "text", ["", "much", "-1s", "1 1s", "1s1m", "1e999s", "nan", "1,5m", "1x", "9" * 5000]
)
def test_malformed_value_is_rejected_in_one_short_line_with_an_example(text):
    for parse in (parse_size, lambda text: parse_duration(text, "s")):
        with pytest.raises(InvalidValueError, match="such as") as caught:
            parse(text)
        assert len(str(caught.value)) < 200


def test_invalid_value_is_reported_with_the_name_of_its_setting():
    with pytest.raises(SettingsError, match="stop_timeout_s is '1gb'; it must be a duration such as"):
        load(None, {}, {"COMITY_STOP_TIMEOUT_S": "1gb"})
    with pytest.raises(KeyspaceError, match="sloppy is 'maybe'; it must be yes or no"):
        checked_options(PROTOCOLS["quorum"], {"sloppy": "maybe"})
    with pytest.raises(SettingError, match="a multiple of 1s"):
        parse_setting("timeout", "500ms")  # Rounding down would disable the timeout.


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (("top", "--every", "soon"), "a duration such as"),
        (("top", "--every", "2m"), "the maximum is 60s"),
        (("top", "--every", "nan"), "not a number"),
        (("token", "issue", "--user", "a", "--ttl", "7"), "a duration such as"),
        (("user", "list", "--json=maybe"), "yes or no"),
    ],
)
def test_invalid_flag_value_is_one_line_and_exits_2(words, reason, capsys):
    assert run(*words) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert reason in line


@pytest.mark.parametrize(
    "text",
    [
        *["2026-12-17 10:31:05", "2026-12-17 10:31:05.000 UTC", "2026-12-17t10:31:05z", "now"],
        *["2026-12-17 11:31:05+01:00", "1797503465", "@1797503465.0", "1797503465000"],
    ],
)
def test_forms_of_a_time_agree(text):
    assert parse_time_ms(text, NOW_MS if text == "now" else 0) == NOW_MS


def test_eight_digits_are_a_date():
    assert parse_time_ms("20261217", 0) == parse_time_ms("2026-12-17", 0)


@pytest.mark.parametrize(
    "text", ["10m", "10 ago", "42", "2026-12-17 10:31 CET", "2026-12-17 10:31+01:00 UTC"]
)
def test_ambiguous_time_is_rejected(text):
    with pytest.raises(InvalidValueError, match="10m ago"):
        parse_time_ms(text, NOW_MS)


@pytest.fixture
def sent(monkeypatch):
    commands = []
    monkeypatch.setattr(user, "execute_and_warn", lambda *words: commands.append(words))
    monkeypatch.setattr("comity.security.passwords.argon2_hash", lambda password: f"hash of {password}")
    return commands


@pytest.mark.parametrize("data", [b" p w", b" p w\r\n", b" p w\n p w\n", " p w\n".encode("utf-16")])
def test_user_add_reads_the_password_from_standard_input(data, sent, monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
    assert run("user", "add", "shop", "+get", "--replace", "--keep-default") == 0
    assert sent[0][-1] == "hash of  p w"


@pytest.mark.parametrize(
    "data", [b"", b"\n", b"one\ntwo\n", b"\xff", b"x" * 70_000], ids=lambda data: data[:8]
)
def test_user_add_without_one_password_changes_nothing(data, sent, monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
    assert run("user", "add", "shop", "+get", "--replace", "--keep-default") == 2
    assert not sent


@pytest.mark.parametrize(("rules", "found"), [((), None), (("--replace",), None), (("+@all",), ["flags"])])
def test_user_add_grants_and_replaces_nothing_unless_asked(rules, found, sent, monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"password")))
    monkeypatch.setattr(user, "execute_or_exit", lambda *_: found)
    assert run("user", "add", "shop", *rules) == 2
    assert not sent
