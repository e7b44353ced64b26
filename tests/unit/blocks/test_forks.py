"""Blocks with a lock, an ID or a connection, in a forked child."""

import ast
import os
import pickle
import signal
import socket
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

import comity
from comity import blocks
from comity.server.forked_rocksdb import IMPORTERS
from comity.system.forks import keep_from_children

pytestmark = pytest.mark.slow


def in_child(work):
    """Return what `work` returns or raises in a forked child."""
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        try:
            signal.alarm(60)
            os.write(writing, pickle.dumps(work()))
        except Exception as error:  # noqa: BLE001
            os.write(writing, pickle.dumps(error))
        finally:
            os._exit(0)
    os.close(writing)
    os.waitpid(child, 0)
    with open(reading, "rb") as pipe:
        return pickle.load(pipe)


@pytest.mark.parametrize("node", ["web", 1])
def test_increments_of_every_process_count_in_an_inherited_crdt(node):
    def increment():
        counter.increment()
        return counter.state()

    counter = blocks.PNCounter(node)
    for state in [increment(), in_child(increment), in_child(increment), increment()]:
        counter.merge(state)
    assert counter.value == 4


def test_child_merges_what_the_parent_wrote_after_the_fork():
    counter, later = (blocks.PNCounter("web", seed=1, clock=lambda: 1.0) for _ in range(2))
    for each in (counter, later, later):
        each.increment()
    assert in_child(lambda: counter.merge(later) or counter.value) == 2


@pytest.mark.parametrize(
    "new_call",
    [
        lambda: blocks.LamportClock("a").stamp,
        lambda: blocks.VectorClock("a").increment,
        lambda: blocks.PaxosProposer(1, [1], state=None, save=len).prepare,
    ],
)
def test_node_id_is_rejected_only_if_it_is_inherited(new_call):
    call = new_call()
    assert isinstance(error := in_child(call), RuntimeError)
    assert "inherited in a fork" in str(error)
    assert in_child(lambda: new_call()()) == call()  # noqa: PLW0108


def test_child_cannot_use_a_service_whose_revocations_are_in_the_parent():
    auth = blocks.AuthService()
    token = auth.issue_token("ada")
    for call in (auth.validate_token, auth.revoke_token):
        assert "pass a key" in str(in_child(lambda call=call: call(token)))


def test_lock_that_a_thread_of_the_parent_holds_is_free():
    def now():
        if threading.current_thread() is holder:
            entered.set()
            forked.wait()
        return 1.0

    entered, forked = threading.Event(), threading.Event()
    holder = threading.Thread(target=lambda: clock.increment())  # noqa: PLW0108
    clock = blocks.HybridClock(clock=now)
    holder.start()
    entered.wait()
    try:
        assert in_child(clock.increment) > 0
        # A new thread may get the ID of the holder.
        assert (
            in_child(lambda: ThreadPoolExecutor().submit(clock.increment).result() < clock.increment())
            is True
        )
    finally:
        forked.set()
        holder.join()


@pytest.mark.parametrize("seed", [None, 1])
def test_balancers_choose_alike_only_with_a_seed(seed):
    def choices():
        return [balancer.next_server() for _ in range(100)]

    balancer = blocks.LoadBalancer(list("abcd"), algorithm="two-choices", seed=seed)
    assert (in_child(choices) == choices()) == (seed is not None)


def test_child_does_not_end_the_transaction_of_its_parent(tmp_path):
    def leave_block():
        participant.reset_mock()
        with pytest.raises(RuntimeError, match="fork"):
            block.__exit__(None, None, None)
        return len(participant.mock_calls)

    participant = Mock(**{"prepare.return_value": True})
    with blocks.FileDecisionLog(tmp_path / "log") as log:
        block = blocks.TwoPhaseCoordinator({"one": participant}, log).transaction()
        with block as transaction:
            assert in_child(leave_block) == 0
    assert transaction.outcome == "committed"


def test_participant_reconnects_if_it_can_and_fails_otherwise():
    def connect():
        steps = ("begin", "prepare", "commit", "rollback", "recover")
        return Mock(["xid", *(f"tpc_{step}" for step in steps)], process=os.getpid())

    reconnecting, fixed = blocks.DatabaseParticipant(connect), blocks.DatabaseParticipant(connect())
    assert in_child(lambda: reconnecting.get_connection().process == os.getpid()) is True
    assert isinstance(in_child(lambda: fixed.begin("id")), RuntimeError)


def test_child_keeps_a_descriptor_whose_number_was_reused():
    with socket.socket() as ours, open(__file__, "rb") as theirs:
        keep_from_children(ours.fileno())
        os.dup2(theirs.fileno(), ours.fileno())
        assert in_child(lambda: os.pread(ours.fileno(), 3, 0)) == b'"""'


@pytest.mark.parametrize(
    ("new_owner", "lock"), [(blocks.FileDecisionLog, "data.lock"), (comity.open, "data/lock")]
)
def test_child_writes_to_a_file_with_the_number_and_inode_of_a_closed_lock(new_owner, lock, tmp_path):
    """A file system may give the inode of a deleted file to the next. A rename makes that certain."""
    new_owner(tmp_path / "data").close()
    path = (tmp_path / lock).rename(tmp_path / "report")
    with ExitStack() as stack:
        files = [stack.enter_context(open(path, "ab", buffering=0)) for _ in range(50)]
        assert in_child(lambda: sum(file.write(b".") for file in files)) == path.stat().st_size


@pytest.mark.parametrize("kind", [blocks.PNCounter, blocks.LamportClock, blocks.VectorClock])
def test_values_that_a_program_has_many_of_give_a_fork_no_work(kind):
    value = kind("a")
    assert not [each for each in (value, *vars(value).values()) if weakref.getweakrefcount(each)]


def test_every_module_that_uses_rocksdb_gets_the_copy_of_the_child():
    sources = Path(comity.__file__).parent.rglob("*.py")
    imports = ("from rocksdict ", "from rocksdict.rocksdict ", "import rocksdict")
    users = {path for path in sources if any(map(path.read_text().__contains__, imports))}
    assert users == {Path(module.__file__) for module in IMPORTERS}
    for module in IMPORTERS:  # Only global classes under their own names are replaced.
        tree = ast.parse(Path(module.__file__).read_text())
        for node in ast.walk(tree):
            if isinstance(node, ast.Import | ast.ImportFrom) and "rocksdict" in ast.unparse(node):
                assert node in tree.body
                assert all(isinstance(vars(module).get(each.name), type) for each in node.names)
