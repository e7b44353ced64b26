"""Each rejection has one class, and none of them is the class of a script's error."""

import re

import pytest
import redis

from comity.client.errors import is_rejection_by_node
from comity.node.clients.error_texts import ERROR_TEXTS
from comity.node.clients.outage import is_outage_error
from comity.node.clients.wording import REWORDED_ERRORS, reworded
from comity.node.runtime import errors
from comity.node.runtime.script_errors import ScriptFailure

CODES = ("CLUSTERDOWN", "TRYAGAIN", "LOADING", "INDETERMINATE", "MISCONF", "BUSY ")
REPLIES = [f"-{text.replace('…', 'x')}\r\n".encode() for text in ERROR_TEXTS if text.startswith(CODES)]
NEW_WORDINGS = tuple(b"-" + text.replace(b"%k", b"x").rstrip() for text in REWORDED_ERRORS.values())
EXCHANGED = [reply for reply in REPLIES if not reply.startswith(NEW_WORDINGS)]
"""The others exist only on the way to a client, in place of one of these."""


def test_each_rejection_has_a_class():
    assert [reply for reply in EXCHANGED if errors.rejection_of(reply) is None] == []


def test_each_start_in_the_table_belongs_to_an_error():
    starts = [each for row in errors.REJECTIONS.values() for each in row if isinstance(each, str)]
    text = b"".join(EXCHANGED).decode()
    assert [each for each in starts if not re.search(re.escape(each).replace("…", ".*"), text)] == []


def test_class_agrees_with_the_code_that_clients_go_by():
    for reply in EXCHANGED:
        assert errors.rejection_of(reply).may_have_run == reply.startswith(b"-INDETERMINATE"), reply
        assert is_outage_error(reply) or not reply.startswith(b"-CLUSTERDOWN"), reply


def test_node_on_an_old_copy_sends_its_clients_elsewhere():
    rejection = errors.rejection_of(errors.OLD_COPY)
    assert rejection == errors.Rejection(can_wait=False, can_fail_over=True, is_outage=True)


def test_no_client_takes_the_error_of_a_script_for_a_rejection():
    for reply in REPLIES:
        if reply.startswith((b"-CLUSTERDOWN", b"-TRYAGAIN", b"-LOADING")):
            sent = reworded(ScriptFailure(errors.after_writes(reply)))
            assert not is_rejection_by_node(redis.ResponseError(sent.decode())), reply


@pytest.mark.parametrize("start", ["ERR TRYAGAIN", "ERR ('LOADING", "X of pipeline caused error: TRYAGAIN"])
def test_code_that_a_client_finds_later_in_the_error_counts(start):
    assert b"nothing was done" not in errors.after_writes(f"-{start} nothing was done\r\n".encode())


def test_no_node_takes_the_error_of_a_script_for_a_rejection():
    for reply in [*REPLIES, *errors.MISROUTED]:
        failure = ScriptFailure(reply)
        assert errors.rejection_of(failure) is None
        assert reply != failure
        assert failure not in REPLIES
        assert failure not in errors.MISROUTED
        assert not failure.startswith(errors.NOT_EXECUTED_PREFIXES)
        assert reworded(failure) == reply
