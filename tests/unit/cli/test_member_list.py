"""`comity member list`."""

import json

import pytest

from comity.cli import member
from comity.cli.main import main
from comity.ops.node_status import NodeStatus

ADDRESSES = {str(n): {"redis": f"h{n}:1", "peer": f"h{n}:2", "admin": f"h{n}:3"} for n in (1, 2, 3, 4)}


def node(number: int, term: int, leader: int, *, ready: bool = True) -> NodeStatus:
    members = {"voters": [1, 2, 3], "outgoing": [], "learners": [4] if term > 1 else []}
    group = {"term": term, "leader": leader, "applied": 7, "members": members}
    status = {"node": number, "ready": ready, "addresses": ADDRESSES, "groups": {"default": group}}
    return NodeStatus(number, f"h{number}:1", status)


def run(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with pytest.raises(SystemExit, match="0"):
        main(["member", "list", *words])
    return capsys.readouterr().out


def test_the_list_follows_the_newest_leader_and_includes_unreachable_members(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = [node(1, 1, 1, ready=False), node(2, 2, 2), NodeStatus(3, "h3:1", None), node(4, 2, 2)]
    monkeypatch.setattr(member, "query_members", lambda url: seen)
    assert [" ".join(line.split()) for line in run(capsys).splitlines()] == [
        "node role health peer redis admin",
        "1 voter not ready h1:2 h1:1 h1:3",
        "2 leader healthy h2:2 h2:1 h2:3",
        "3 voter unreachable h3:2 h3:1 -",
        "4 learner healthy h4:2 h4:1 h4:3",
    ]
    assert json.loads(run(capsys, "--json"))[1] == dict(
        zip(member.COLUMNS, (2, "leader", "healthy", "h2:2", "h2:1", "h2:3"), strict=True)
    )
