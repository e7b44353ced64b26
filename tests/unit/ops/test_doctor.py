"""`comity doctor` finds problems and suggests remedies."""

import json
import socket
import subprocess
import sys
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer
from tests.support.containers import Image

from comity.cli import doctor
from comity.formats.versions import FLOOR
from comity.ops.cluster_lookup import DEFAULT_NODES
from comity.ops.doctor import machine
from comity.ops.node_status import query_addresses
from comity.ops.redis_connection import explain_error, unreachable_message


@pytest.mark.slow
def test_port_in_use_low_file_limit_and_leftovers_are_found_before_start(tmp_path: Path) -> None:
    (tmp_path / "damaged-1").mkdir()
    config = tmp_path / "comity.toml"
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        config.write_text(f'data = "{tmp_path}"\npeer = "{address}"\nredis = "127.0.0.9:10999"\nadmin = ""')
        command = f"ulimit -n 500; {sys.executable} -m comity doctor --json --config {config}"
        done = subprocess.run(command, shell=True, capture_output=True, check=False)
    found = {each["subject"]: each["text"] for each in json.loads(done.stdout) if each["remedy"]}
    assert done.returncode == 1
    assert address in found["ports"]
    assert "open file limit is 500;" in found["limits"]
    assert "damaged-1" in found["leftovers"]
    assert sorted(each.name for each in tmp_path.iterdir()) == ["comity.toml", "damaged-1"]


def test_slow_disk_is_reported_after_few_samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "time", SimpleNamespace(monotonic=count(step=0.25).__next__))
    *_, speed = machine.check_disk(tmp_path / "not" / "yet")
    assert speed.level == "warning"
    assert "median 250.0 ms, max 250.0 ms (4 samples)" in speed.text


def test_error_of_a_running_node_is_preferred_to_a_timeout() -> None:
    causes = [explain_error(OSError(each)) for each in ("Timeout connecting to server", "WRONGPASS")]
    assert "password" in unreachable_message(["a:1", "b:1"], *causes)


def test_local_launcher_is_advised_only_for_its_own_addresses() -> None:
    assert "comity up" in unreachable_message(list(DEFAULT_NODES))
    assert "comity up" not in unreachable_message(["10.0.0.1:7001", "10.0.0.2:7001"])


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed: certificate has expired", "renew"),
        (
            "certificate verify failed: IP address mismatch, certificate is not valid for '::1'",
            "another address",
        ),
        (
            "[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed: unable to get local issuer",
            "COMITY_CA",
        ),
        ("Timeout connecting to server", "firewall"),
    ],
)
def test_failed_connection_is_explained_by_its_own_cause(error: str, advice: str) -> None:
    assert advice in explain_error(OSError(error))


def test_expired_certificate_in_a_container_is_not_left_to_deploy(monkeypatch) -> None:
    monkeypatch.setenv("COMITY_CONTAINER", "true")
    advice = explain_error(OSError("certificate verify failed: certificate has expired"))
    assert "operating/kubernetes" in advice
    assert "comity deploy" not in advice


@pytest.mark.parametrize(
    ("asked", "members"), [((1,), [1, 2, 4]), ((3,), [1, 2, 3, 4]), ((3, 2), [1, 2, 4]), ((4,), [1, 2, 4])]
)
def test_members_are_taken_from_a_ready_node(asked: tuple[int, ...], members: list[int]) -> None:
    """Node 4 has replaced node 3, which still runs. Node 1 has lost its disk."""

    def open_client(address: str, _: float) -> SimpleNamespace:
        node = int(address)
        is_ready = node in (2, 4)
        addresses = {each: {"redis": str(each)} for each in (1, 2, 4 if is_ready else 3)}
        status = {"node": node, "ready": is_ready, "addresses": addresses, "catalogue": {"version": node - 1}}
        status["newest_format"] = FLOOR
        return SimpleNamespace(execute_command=lambda _: json.dumps(status), close=lambda: None)

    assert [each.node for each in query_addresses(list(map(str, asked)), open_client)] == members


@pytest.mark.parametrize("has_node", [False, True])
def test_doctor_in_the_image_checks_a_node_only_if_one_is_configured(tmp_path, monkeypatch, capsys, has_node):
    variables = Image().environment | {"COMITY_DATA": str(tmp_path), "PATH": ""}
    for name, text in (variables | ({"COMITY_INSECURE": "true"} if has_node else {})).items():
        monkeypatch.setenv(name, text)
    asked = []
    monkeypatch.setattr(doctor, "query_members", lambda url: asked.append(url) or [])
    monkeypatch.setattr(machine, "bind_error", lambda *_: None)
    with pytest.raises(typer.Exit) as raised:
        doctor.doctor(url="far:1", as_json=True)
    assert (raised.value.exit_code, asked) == (0, ["far:1"])
    subjects = {each["subject"] for each in json.loads(capsys.readouterr().out)}
    assert subjects == ({"ports", "limits", "disk"} if has_node else set())
