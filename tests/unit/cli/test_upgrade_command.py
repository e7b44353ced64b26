"""The refusals of `comity upgrade hold` and `finalize`."""

import pytest

from comity.cli import upgrade
from comity.cli.main import main
from comity.formats.versions import SUPPORTED
from comity.ops.node_status import NodeStatus

NEW = SUPPORTED.newest
EARLIER = {"format": NEW - 1, "newest_format": NEW - 1}
UPGRADED = {"format": NEW - 1, "newest_format": NEW, "upgrade": {"left_s": 86_400}}
HELD = UPGRADED | {"upgrade": {"is_held": True}}
FINALIZED = {"format": NEW, "newest_format": NEW}


@pytest.fixture
def refusal(capsys, monkeypatch):
    def run(verb, *replies):
        seen = [NodeStatus(node, f"h{node}:1", reply) for node, reply in enumerate(replies, 1)]
        monkeypatch.setattr(upgrade, "query_members", lambda url: seen)
        with pytest.raises(SystemExit, match="1"):
            main(["upgrade", verb])
        return capsys.readouterr().err

    return run


@pytest.mark.parametrize(
    ("replies", "expected"),
    [
        ((EARLIER, EARLIER), "upgrade one node, and then repeat this command"),
        ((EARLIER, None), "node 2 is unreachable"),
        ((FINALIZED, FINALIZED), "no upgrade is in progress"),
    ],
)
def test_hold_without_an_upgraded_node_says_why(refusal, replies, expected):
    assert expected in refusal("hold", *replies)


@pytest.mark.parametrize(
    ("other", "expected"), [(EARLIER, "upgrade node 2"), (None, "node 2 is unreachable")]
)
def test_refused_finalize_names_the_node_and_not_the_day_that_it_would_skip(refusal, other, expected):
    message = refusal("finalize", UPGRADED, other)
    assert expected in message
    assert "running time" not in message
    assert "upgrade hold" not in message


def test_refused_finalize_names_both_a_hold_and_a_node(refusal):
    message = refusal("finalize", HELD, EARLIER)
    assert "upgrade node 2" in message
    assert "comity upgrade resume" in message
