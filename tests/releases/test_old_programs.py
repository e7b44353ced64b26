"""The examples and the Python blocks in the last release's manual run against today's code.

Only the upgrade steps of `breaks.py` change them. A block that is a fragment gets the names that it uses. The
manual connects to the ports of `comity up`; these tests redirect such connections to a node of their own.
"""

import ast
import asyncio
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import redis
from tests.releases.breaks import upgraded
from tests.releases.old_sources import LAST, blocks_of, files_of, write_examples
from tests.support.real_nodes import running_cluster
from tests.support.waiting import until

import comity
from comity.chaos.ports import free_ports
from comity.checkers import Recording, check_history

pytestmark = pytest.mark.slow


def first_blocks(count, *pages):
    return {f"{page}#{number}" for page in pages for number in range(count)}


LIBRARY_BLOCKS = {
    *first_blocks(
        1, "README", "library", "logical-clocks", "testing-asyncio-programs", "waiting-for-changes"
    ),
    *first_blocks(1, "authentication"),
    *first_blocks(2, "clocks", "eventual-consistency", "failure-detectors", "partitioners"),
    *first_blocks(2, "paxos", "replicated-objects", "replicated-values", "tracing"),
    *first_blocks(3, "connection-pools", "load-balancers", "quorums"),
    *first_blocks(4, "embedded", "simulated-cluster"),
    *("coordination#2", "coordination#3", "two-phase-commit#0", "two-phase-commit#2", "modes#0"),
}
"""Whole programs that need no server."""
CLIENT_BLOCKS = {
    *first_blocks(1, "change-feed", "clients-and-failover", "cluster-clients", "leases", "pubsub"),
    *first_blocks(1, "history-checker", "quick-start", "transactions"),
    *first_blocks(2, "caching"),
    *first_blocks(4, "python-client"),
}
"""Whole programs that connect to a node."""
ELECTION_BLOCKS = {"coordination#0": "running", "coordination#1": "starting"}
FRAGMENTS = {
    *first_blocks(1, "histories", "laboratory", "model-checker", "writing-a-protocol"),
    *first_blocks(2, "testing", "workbench"),
    *("history-checker#1", "history-checker#2", "history-checker#3", "leases#1"),
}
"""Blocks with a test of their own."""
RUN = {*LIBRARY_BLOCKS, *CLIENT_BLOCKS, *ELECTION_BLOCKS, *FRAGMENTS}
NOT_RUN = {
    **dict.fromkeys(first_blocks(2, "source-guide"), "a patch to comity's own source"),
    **dict.fromkeys(first_blocks(3, "frameworks"), "settings of Celery and RQ"),
    "byzantine-keyspaces#0": "needs four nodes and a signed charter",
    "cluster-clients#1": "needs Valkey GLIDE",
    "deployment#0": "needs a deployed cluster with TLS",
    "two-phase-commit#1": "needs sessions of two databases",
    "web-servers#0": "a class that does not use comity",
}


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("node")
    with running_cluster(directory, engine="memory", cluster_port=free_ports(4)[3]) as nodes:
        yield nodes.all[0]


@pytest.fixture
def store(node, monkeypatch):
    """A client of the emptied node, to which the ports in the docs are redirected."""
    ports = {7001: node.port, 7002: node.port, 7003: node.port, 7301: node.flags["cluster_port"]}
    connect = socket.socket.connect

    def redirected(self, address):
        if isinstance(address, tuple) and address[1] in ports:
            if self.family != socket.AF_INET:
                raise ConnectionRefusedError("the node listens on IPv4 only")
            address = ("127.0.0.1", ports[address[1]])
        connect(self, address)

    monkeypatch.setattr(socket.socket, "connect", redirected)
    with redis.Redis("127.0.0.1", node.port, decode_responses=True) as client:
        client.flushall()
        yield client


def block(name):
    assert name in RUN
    return upgraded(name, blocks_of(LAST)[name])


def run_block(name, **context):
    """Run a block with the given global names and return its globals."""
    namespace = {"__name__": "block", **context}
    exec(compile(block(name), name, "exec"), namespace)
    return namespace


def assert_prints_its_comments(name, capsys):
    run_block(name)
    printed = capsys.readouterr().out
    for comment in re.findall(r"print\(.*\)  # (.*)", block(name)):
        assert re.search("(?m)^" + ".*".join(map(re.escape, comment.split(" ..."))) + "$", printed)


def python(*words, **options):
    command = [sys.executable, *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False, **options)


def assert_passes_under_pytest(code):
    Path("test_block.py").write_text(code)
    done = python("-m", "pytest", "--strict-markers", "-p", "no:hypothesispytest", "test_block.py")
    assert (done.returncode, "1 passed" in done.stdout) == (0, True), done.stdout


def cli(words):
    return python("-m", "comity", *words.split())


def test_every_block_is_run_or_has_a_reason_not_to():
    assert blocks_of(LAST).keys() == RUN | NOT_RUN.keys()


def test_every_import_from_comity_resolves():
    programs = [data.decode() for path, data in files_of(LAST).items() if re.match(r"examples/.*py$", path)]
    programs += [upgraded(name, code) for name, code in blocks_of(LAST).items() if "source-guide" not in name]
    statements = {
        ast.unparse(node)
        for code in programs
        for node in ast.walk(ast.parse(code))
        if isinstance(node, ast.Import | ast.ImportFrom)
    }
    own = [statement for statement in statements if re.match(r"(from|import) comity\b", statement)]
    assert len(own) >= 8
    for statement in own:
        exec(statement, {})


@pytest.mark.parametrize("name", sorted(LIBRARY_BLOCKS))
def test_library_block_passes_its_assertions_and_prints_what_its_comments_say(name, capsys):
    assert_prints_its_comments(name, capsys)


@pytest.mark.processes
@pytest.mark.parametrize("name", sorted(CLIENT_BLOCKS))
def test_client_block_prints_what_its_comments_say(name, node, store, capsys, monkeypatch):
    monkeypatch.setenv("COMITY_URL", f"redis://127.0.0.1:{node.port}")
    store.mset({"greeting": "hello", "city": "Porto"})
    if name == "change-feed#0":
        create_products(store)
    assert_prints_its_comments(name, capsys)


def create_products(store):
    if "products" not in str(store.execute_command("KEYSPACE LIST")):
        store.execute_command("KEYSPACE CREATE products")
    store.config_set("products:comity-changes", "yes")


@pytest.mark.parametrize(("name", "verb"), ELECTION_BLOCKS.items())
def test_election_block_is_elected_and_does_its_jobs(name, verb, capsys):
    run_block(name)
    assert re.fullmatch(rf"{verb} the jobs with token \d+\n", capsys.readouterr().out)


def test_recording_fragments_record_one_operation_each():
    with Recording() as single, Recording() as transactions:
        assert run_block("history-checker#1", h=single, store={"x": 3})["value"] == 3
        run_block("history-checker#2", h=transactions)
    assert [each.result for each in single.history.operations] == [3]
    assert [each.f for each in transactions.history.operations] == ["txn"]


def test_pytest_fragment_passes_with_the_plugin():
    context = "import pytest\nfrom comity.checkers import Method\n"
    context += "class connect(dict):\n    set = dict.__setitem__\n"
    context += "METHODS = {'get': Method('read'), 'set': Method('write', value=1)}\n"
    assert_passes_under_pytest(context + block("history-checker#3"))


@pytest.mark.parametrize(("read", "valid"), [(2, True), (1, False)])
def test_data_type_block_checks_a_counter(read, valid):
    counter = run_block("histories#0")["Counter"]()
    with Recording() as recording:
        recording.call("add", "x", 2, lambda: None)
        recording.call("read", "x", None, lambda: read)
    assert check_history(recording.history, counter).valid == valid


@pytest.mark.processes
@pytest.mark.parametrize("name", ["testing#0", pytest.param("testing#1", marks=pytest.mark.soak)])
def test_block_passes_with_the_fixtures_of_the_plugin(name):
    assert_passes_under_pytest(block(name))


@pytest.mark.processes
def test_async_lease_block_writes_its_report(node, store):
    async def report():
        async with comity.AsyncClient(host="127.0.0.1", port=node.port) as client:
            return await run_block("leases#1")["report"](client)

    assert asyncio.run(report())
    assert "done" in store.hvals("report")


def test_model_with_a_specification_holds():
    Path("lock.py").write_text(block("model-checker#0"))
    done = cli("explore lock.py")
    assert (done.returncode, "HELD" in done.stdout) == (0, True), done.stdout + done.stderr


def test_adversary_block_is_accepted_by_the_lab():
    Path("mine.py").write_text(block("laboratory#0"))
    done = cli("lab flp deterministic --adversary mine.py")
    assert "deterministic escaped" in done.stdout, done.stderr  # The block is the start of an exercise.


def test_protocol_block_drives_a_new_protocol():
    assert cli("new protocol relay").returncode == 0
    run_block("writing-a-protocol#0")


@pytest.mark.processes
@pytest.mark.soak_after_first
@pytest.mark.parametrize("name", ["workbench#0", "workbench#1"])
def test_workbench_block_passes_its_assertions(name):
    write_examples(LAST, Path())
    run_block(name)


def run_example(name):
    """Run an example and return its output.

    Some examples exit with 1 unless their threads happen to race, so an example gets three attempts.
    """
    write_examples(LAST, Path())
    for _ in range(3):
        done = python(f"examples/{name}.py")
        assert "Traceback" not in done.stderr, done.stderr
        if done.returncode == 0:
            return done.stdout
    pytest.fail(f"{name} exited with {done.returncode}: {done.stdout}")


def test_locked_dict_example_runs():
    assert "800 operations, linearizable" in run_example("locked_dict")


def test_sqlite_example_runs():
    assert "240 transactions, strictly serializable" in run_example("sqlite_transactions")


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_redis_example_runs():
    assert "2000 operations of 8 clients, linearizable" in run_example("redis_register")


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.skipif(
    not shutil.which("initdb") and not list(Path("/usr/lib/postgresql").glob("*/bin")),
    reason="PostgreSQL is not installed",
)
def test_postgres_example_runs():
    assert "write-skew" in run_example("postgres_isolation")


@pytest.mark.soak_after_first
@pytest.mark.parametrize("name", ["abd", "viewstamped"])
def test_protocol_example_passes_a_seed(name):
    write_examples(LAST, Path())
    done = cli(f"simulate --protocol examples/protocols/{name}.py --nodes 3 --seconds 1 --seed 0")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.processes
def test_client_examples_run(node, store):
    write_examples(LAST, Path())
    address = f"127.0.0.1:{node.port}"
    done = python("examples/pool_and_cache.py", f"redis://{address}")
    assert done.returncode == 0, done.stderr
    store.set("greeting", "hello")
    saved = python("examples/copy_data.py", "save", address)
    store.flushall()
    loaded = python("examples/copy_data.py", "load", address, input=saved.stdout)
    assert store.get("greeting") == "hello", saved.stderr + loaded.stderr


@pytest.mark.processes
def test_mirror_example_sees_a_write(node, store):
    def mirrored():
        with closing(sqlite3.connect("mirror.db")) as database:
            return database.execute("SELECT key, value FROM keys").fetchall()

    create_products(store)
    write_examples(LAST, Path())
    words = ["examples/sqlite_mirror.py", f"redis://127.0.0.1:{node.port}", "products", "mirror.db"]
    with subprocess.Popen([sys.executable, *words]) as mirror:
        try:
            store.set("products:1", "lamp")
            rows = until("a mirrored key", mirrored, retry_on=sqlite3.OperationalError)
        finally:
            mirror.kill()
    assert rows == [(b"products:1", b"lamp")]


def test_order_service_passes_its_audit_in_a_simulation():
    write_examples(LAST, Path())
    done = python("examples/orders/simulate.py")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.soak
def test_shop_with_an_outbox_ships_every_order_in_a_simulation():
    write_examples(LAST, Path())
    test = "test_orders.py::test_every_order_ships[shop_with_outbox]"
    done = python(
        "-m", "pytest", "-p", "no:hypothesispytest", "--comity-seeds=1", test, cwd="examples/outbox"
    )
    assert done.returncode == 0, done.stdout
