"""What `comity promote --force` says about the data."""

import json
from unittest.mock import Mock

import pytest
from tests.support.cli_output import run_in_process

from comity.ops.follow import forced_promotion, standby
from comity.ops.transfer import destination


@pytest.mark.parametrize("as_of_ms", [0, 1_700_000_000_000])
def test_forced_promotion_claims_no_instant(monkeypatch, as_of_ms):
    monkeypatch.setattr(
        destination,
        "open_target",
        lambda _: Mock(unfinished=Mock(listed=list), stored_rejections=Mock(listed=list)),
    )
    monkeypatch.setattr(forced_promotion, "require_lost_primary", lambda _: None)
    monkeypatch.setattr(standby, "promote", lambda _: as_of_ms)
    text, as_json = run_in_process("promote", "--force"), run_in_process("promote", "--force", "--json")
    assert "every write" not in text.stdout
    assert json.loads(as_json.stdout) == {"as_of_ms": as_of_ms, "incomplete_keys": [], "rejected": []}
    for done in text, as_json:
        assert done.returncode == 0
        assert "may not be that of any one instant" in done.stderr
