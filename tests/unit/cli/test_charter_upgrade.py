"""`comity charter upgrade` signs a newer format only if the replicas can run it."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from comity.cli import up
from comity.cli.charter import app
from comity.formats.versions import FLOOR, SUPPORTED
from comity.ops import charter as operations
from comity.ops.charter import ReplicaStatus, create_charter, upgrade_charter
from comity.ops.node_status import NoNodeReachableError
from comity.protocols.byzantine.charter import ORIGINAL_FORMAT, CharterError
from comity.server.charters import read_charter_file

MEMBERS = ",".join(f"{node}=host{node}:1/host{node}:2" for node in range(1, 5))
NEW, OLD = ReplicaStatus(1, 0, {}, newest_format=SUPPORTED.newest), ReplicaStatus(1, 0, {})


@pytest.mark.parametrize("options", [[], ["--format", str(ORIGINAL_FORMAT)]])
def test_new_charter_has_the_newest_format_unless_another_is_requested(
    tmp_path: Path, options: list[str]
) -> None:
    result = CliRunner().invoke(
        app, ["create", "vault", "--members", MEMBERS, "--out", str(tmp_path), *options]
    )
    assert result.exit_code == 0
    assert ("comity charter upgrade" in result.output) == bool(options)
    assert (b'"format"' in (tmp_path / "vault.charter").read_bytes()) == (not options)


@pytest.mark.parametrize(
    ("formats", "expected"),
    [
        ([FLOOR, FLOOR, None], FLOOR),
        ([FLOOR, SUPPORTED.newest], SUPPORTED.newest),  # One node has not heard of the finalization.
        ([ORIGINAL_FORMAT], FLOOR),
        ([SUPPORTED.newest + 1], SUPPORTED.newest),
        ([], FLOOR),
    ],
)
def test_new_charter_has_the_format_of_the_cluster_but_none_below_the_floor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, formats: list[int | None], expected: int
) -> None:
    def members(url: str) -> list[SimpleNamespace]:
        if not formats:
            raise NoNodeReachableError(url)
        return [SimpleNamespace(status=each and SimpleNamespace(format=each)) for each in formats]

    monkeypatch.setattr(operations, "query_members", members)
    words = ["create", "vault", "--members", MEMBERS, "--out", str(tmp_path), "--url", "redis://host1:2"]
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0
    assert read_charter_file(tmp_path / "vault.charter")[0].format == expected
    assert ("comity charter upgrade" in result.output) == (expected < SUPPORTED.newest)


@pytest.mark.parametrize("has_data", [False, True])
def test_up_uses_the_newest_format_only_in_a_new_cluster(tmp_path: Path, has_data: bool) -> None:
    if has_data:
        (tmp_path / "node-1").mkdir()
        (tmp_path / "node-1" / "identity.json").touch()
    up._create_charter(tmp_path / "charters", "vault", [1, 2, 3, 4], "127.0.0.1", 7000)
    (first,) = read_charter_file(tmp_path / "charters" / "vault.charter")
    assert first.format == (FLOOR if has_data else SUPPORTED.newest)


@pytest.mark.parametrize("format_", [0, 8, SUPPORTED.newest + 1])
def test_charter_cannot_have_another_format(tmp_path: Path, format_: int) -> None:
    with pytest.raises(CharterError, match="format"):
        create_charter(tmp_path, "vault", MEMBERS, format_=format_)


@pytest.mark.parametrize(
    ("statuses", "force", "error"),
    [
        ([NEW, NEW, NEW, NEW], False, ""),
        ([NEW, NEW, NEW, OLD], False, "node 4: runs an older version.*--force"),
        ([NEW, NEW, NEW, "refused"], False, "node 4: refused"),
        ([NEW, NEW, NEW, OLD], True, ""),
        ([NEW, NEW, OLD, OLD], True, "upgrade these replicas$"),
    ],
)
def test_upgrade_needs_all_replicas_or_a_forced_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, statuses: list[object], force: bool, error: str
) -> None:
    path = create_charter(tmp_path, "vault", MEMBERS, format_=ORIGINAL_FORMAT)
    monkeypatch.setattr(operations, "replica_statuses", lambda _: dict(enumerate(statuses, 1)))
    if error:
        with pytest.raises(CharterError, match=error):
            upgrade_charter(path, force=force)
    else:
        assert upgrade_charter(path, force=force) == upgrade_charter(path), "repeating it signs nothing"
    formats = [each.format for each in read_charter_file(path)]
    assert formats == [ORIGINAL_FORMAT] + [SUPPORTED.newest] * (not error)
