"""`comity login` saves only a login that the cluster accepts."""

import io
import json
import sys

import pytest
import redis

from comity.cli import login
from comity.cli.main import main
from comity.ops import node_status
from comity.ops.login import Login, current
from comity.ops.profile import read_profile


class FakeNode:
    """One of two nodes. `anonymous` is the error for a client without a password, or None."""

    anonymous: Exception | None = None

    def __init__(self, address, *_):
        self.node = {"one:6379": 1, "two:6379": 2}.get(address)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        pass

    def ping(self):
        if self.node is None:
            raise redis.ConnectionError("refused")
        if current().password not in ("", "secret"):
            raise redis.AuthenticationError("invalid username-password pair")
        if not current().password and self.anonymous:
            raise self.anonymous

    def execute_command(self, _):
        self.ping()
        return json.dumps(
            {"node": self.node, "addresses": {1: {"redis": "one:6379"}, 2: {"redis": "two:6379"}}}
        )


def run(*words):
    with pytest.raises(SystemExit) as raised:
        main(words)
    return raised.value.code


@pytest.mark.parametrize(
    ("url", "anonymous", "typed", "user"),
    [
        ("one", redis.AuthenticationError("required"), "secret", "admin"),
        ("one", redis.exceptions.NoPermissionError("denied"), "secret", "admin"),
        ("one", None, "", ""),
        ("one", redis.AuthenticationError("required"), "wrong", None),
        ("three", None, "secret", None),
    ],
)
def test_login_is_saved_with_all_members_once_it_is_accepted(monkeypatch, url, anonymous, typed, user):
    monkeypatch.setattr("comity.ops.login._current", Login())
    monkeypatch.setattr(FakeNode, "anonymous", anonymous)
    monkeypatch.setattr(login, "connect", FakeNode)
    monkeypatch.setattr(node_status, "connect", FakeNode)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(typed.encode())))
    assert run("login", url) == (user is None)
    assert read_profile() == (None if user is None else (Login(True, user, typed), ["one:6379", "two:6379"]))
    assert (run("logout"), read_profile()) == (0, None)
