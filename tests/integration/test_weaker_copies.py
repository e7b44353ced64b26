"""An import from a real cluster that is encrypted, has a password and keeps siblings, into a plain one."""

import re

from tests.support.cli_output import run_cli
from tests.support.real_nodes import running_cluster

OPTIONS = {"--unencrypted", "--without-passwords", "--drop-siblings"}


def test_import_into_a_weaker_cluster_changes_nothing_without_consent(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (key := tmp_path / "key").touch(0o600)
    key.write_text("ab" * 32)
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    with (
        running_cluster(tmp_path / "old", encryption_key=f"file:{key}") as source,
        running_cluster(tmp_path / "new") as destination,
    ):
        (old,), (new,) = source.all, destination.all
        old.call("KEYSPACE", "CREATE", "k", "REPLICATION", "quorum", "OPTION", "conflicts", "siblings")
        source.settle()
        old.call("SET", "card", "secret")
        old.call("CONFIG", "SET", "requirepass", "password")
        words = "import", f"redis://:password@127.0.0.1:{old.port}", f"--url=127.0.0.1:{new.port}"
        for mode, named in {
            (): OPTIONS,
            ("--follow",): OPTIONS,
            ("--follow", "--standby"): {"--unencrypted"},
            ("--follow", "--standby", "--unencrypted"): OPTIONS - {"--unencrypted"},
        }.items():
            code, _, errors = run_cli(capsys, *words, *mode)
            assert (code, set(re.findall(r"(--[a-z-]+) accepts", errors))) == (2, named), errors
            assert "resuming" not in errors
            assert (new.call("DBSIZE"), len(new.call("KEYSPACE", "LIST"))) == (0, 1)
            assert new.call("DEL", "card") == 0, "it accepts writes"
        assert not run_cli(capsys, *words, *OPTIONS)[0]
        assert new.call("GET", "card") == b"secret"
