"""The scripts of deploy/: the creation of secrets, and the health check."""

import base64
import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from tests.support.containers import DEPLOY

pytestmark = pytest.mark.no_processes


def run(script: str, *args: object, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(DEPLOY / script), *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, env=os.environ | variables, check=False)


def secrets_from(authority: Path, *args: str) -> dict[str, bytes]:
    done = run("create_secrets.py", "kubernetes", "--authority", authority, *args)
    assert done.returncode == 0, done.stderr
    return {
        f"{item['metadata']['name']}/{key}": base64.b64decode(data)
        for item in json.loads(done.stdout)["items"]
        for key, data in item["data"].items()
    }


@pytest.mark.slow
def test_second_run_changes_only_the_certificate_of_a_rebuilt_node(tmp_path: Path) -> None:
    first, second = secrets_from(tmp_path), secrets_from(tmp_path, "--node", "1003")
    changed = {name for name in first | second if first.get(name) != second.get(name)}
    assert changed == {"comity-nodes/comity-2.crt", "comity-nodes/comity-2.key"}
    assert (tmp_path / "ca.key").read_bytes() not in second.values()
    password = (tmp_path / "admin.password").read_bytes()
    assert {name.partition("/")[0] for name, data in second.items() if password in data} == {"comity-admin"}
    assert not [path for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077]


def test_existing_authority_from_elsewhere_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "ca.crt").write_text("another CA")
    done = run("create_secrets.py", "kubernetes", "--authority", tmp_path)
    assert (done.returncode, done.stdout) == (1, "")
    assert "did not create" in done.stderr
    assert os.listdir(tmp_path) == ["ca.crt"]


class PlainAdminPort(BaseHTTPRequestHandler):
    """An admin port without TLS, on which only the keyspace `a&b` is ready."""

    def handle(self) -> None:
        if self.rfile.peek(1).startswith(b"GET"):  # type: ignore[attr-defined]
            super().handle()
        else:
            self.wfile.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    def do_GET(self) -> None:
        self.send_response(200 if self.path == "/readyz?caught-up&keyspace=a%26b" else 503)
        self.end_headers()


def test_health_check_reports_the_readiness_of_a_node_without_tls() -> None:
    with HTTPServer(("127.0.0.1", 0), PlainAdminPort) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        address = f"[::]:{server.server_port}"
        try:
            assert run("healthy.py", "a&b", COMITY_ADMIN=address).returncode == 0
            done = run("healthy.py", COMITY_ADMIN=address)
        finally:
            server.shutdown()
    assert done.returncode == 1
    assert "not ready (HTTP 503)" in done.stderr


def test_health_check_without_an_admin_port_says_so() -> None:
    done = run("healthy.py", COMITY_ADMIN="")
    assert done.returncode == 1
    assert "needs an admin port" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--installed", "--no-installed"])
def test_installed_cluster_gets_no_new_keys_from_a_missing_directory(tmp_path, option):
    done = run("create_secrets.py", "kubernetes", "--authority", tmp_path / "elsewhere", option)
    assert (done.returncode, bool(done.stdout), list(tmp_path.iterdir())) == (1, False, [])
