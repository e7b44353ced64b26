"""A node whose key service is down at boot exits with a code that systemd retries, and then starts."""

import shlex
from pathlib import Path

import pytest
from tests.support.real_nodes import running_node

from comity.server.encryption import is_encrypted
from comity.server.errors import EXIT_FAILURE


@pytest.mark.slow
def test_first_start_succeeds_once_the_key_service_is_back(tmp_path: Path) -> None:
    key = tmp_path / "key"
    with running_node(tmp_path, encryption_key=f"command:cat {shlex.quote(str(key))}") as node:
        node.data.mkdir()  # As systemd does.
        code, error = node.start().wait_exit()
        assert (code, "cannot read a key" in error) == (EXIT_FAILURE, True)
        key.write_text("ab" * 32)
        node.start().ready()
        assert is_encrypted(str(node.data))
