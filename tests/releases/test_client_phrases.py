"""The client of release 0da88543 searches error replies for these phrases, so the server must keep them."""

import pytest
from tests.releases import sources

from comity.formats.versions import REQUIRES_FINALIZE
from comity.node.clients.wording import reworded
from comity.node.txn import participants
from comity.node.txn.route.exec import ONCE_UNSUPPORTED
from comity.store.sessions import client_sessions


@pytest.mark.parametrize(
    ("phrase", "error"),
    [
        (b"this client id is not known", b"-%b\r\n" % client_sessions.UNKNOWN_CLIENT),
        (b"clients that number their requests", b"-%b\r\n" % client_sessions.TOO_MANY_FORGOTTEN),
        (b"in no transaction", participants.LEADERLESS_UNSUPPORTED),
        (b"in no transaction", participants.LOSSY_UNSUPPORTED),
        (b"CLIENT ", ONCE_UNSUPPORTED),
        (b"once every node", REQUIRES_FINALIZE.encode()),
    ],
)
def test_the_error_that_a_client_receives_has_the_phrase(phrase, error):
    assert phrase in reworded(error)


@pytest.mark.parametrize(
    ("phrase", "module"),
    [
        ("give the token to a new connection", "node/commands/sessions.py"),
        ("invalid session token", "node/commands/sessions.py"),
        ("the session token belongs to another cluster", "node/commands/sessions.py"),
        ("a session token is at most", "node/commands/sessions.py"),
        ("cannot be used with CLIENT ONCE", "node/dispatch/admission.py"),
        ("'client|once'", "node/dispatch/admission.py"),
        ("in no transaction", "node/txn/route/exec.py"),
    ],
)
def test_an_error_that_is_built_in_place_has_the_phrase(phrase, module):
    name = "comity." + module.removesuffix(".py").replace("/", ".")
    assert any(phrase in text for text in sources.literals(name))
