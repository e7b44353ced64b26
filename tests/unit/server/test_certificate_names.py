"""Certificates hold any cluster, user or host name in a form that strict parsers accept."""

import json
import re
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from cryptography import x509
from typer.testing import CliRunner

from comity.cli.certs import app
from comity.cli.init import hosts_of
from comity.server.certificates import Identity, describe, identity_in, identity_uri
from comity.server.pki_dir import PkiDirectory, create_pki_directory

NAMES = ["prod eu", "a/b", "a:b", "a@b", "a..b", ".a", "a.", "100%", "[x]", "?#", "é" * 60, "", "prod-eu_1.x"]


def alternative_names(path: Path) -> list[str]:
    extensions = x509.load_pem_x509_certificate(path.read_bytes()).extensions
    return [str(each.value) for each in extensions.get_extension_for_class(x509.SubjectAlternativeName).value]


@pytest.mark.parametrize("name", NAMES)
def test_identity_survives_and_its_uri_has_a_host_that_go_accepts(name: str) -> None:
    identity = Identity(name, "user", name)
    uri = identity_uri(identity)
    assert re.fullmatch(r"([\w-]+(\.[\w-]+)*)?", urlsplit(uri).netloc, re.ASCII)
    assert identity_in([uri]) == identity_in([identity_uri(identity, portable=False)]) == identity


def test_long_and_international_names_are_issued(tmp_path: Path) -> None:
    pki, _ = create_pki_directory(tmp_path, "é" * 60, hosts_of(["1=bücher.example,[fd00::1],*.db"]))
    assert alternative_names(tmp_path / "node-1/node.crt")[1:] == ["xn--bcher-kva.example", "fd00::1", "*.db"]
    assert describe(pki.issue_user("ü" * 60).read_bytes()).identity == ("é" * 60, "user", "ü" * 60)


@pytest.mark.parametrize("host", ["db:6379", "my db", "a..b", "http://db", "[::1]:7001", "é" * 70])
def test_invalid_host_is_rejected(host: str) -> None:
    with pytest.raises(ValueError, match="is not a host name or an IP address"):
        hosts_of([f"1={host}"])


def test_older_directory_keeps_its_form_until_asked(tmp_path: Path) -> None:
    create_pki_directory(tmp_path, "prod eu", {})
    (tmp_path / "issued.json").write_text(json.dumps({"cluster": "prod eu", "certificates": []}))
    certificate = PkiDirectory(tmp_path).issue_user("ann")
    assert alternative_names(certificate) == ["comity://prod%20eu/user/ann"]
    assert CliRunner().invoke(app, ["renew", "--secrets", str(tmp_path), "--portable-names"]).exit_code == 0
    assert alternative_names(certificate) == ["comity:///prod%20eu/user/ann"]
    assert PkiDirectory(tmp_path).portable_names
