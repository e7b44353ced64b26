"""The examples and the Python blocks in the docs of each release run unchanged against today's code.

A block that is a fragment gets the names that it uses. The docs connect to the ports of `comity up`; these
tests redirect such connections to a node of their own.
"""

import ast
import asyncio
import pwd
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from threading import Event, Thread

import pytest
import redis
from tests.releases.old_sources import (
    EIGHTH,
    FIFTH,
    FIRST,
    FOURTH,
    NINTH,
    RELEASES,
    SECOND,
    SEVENTH,
    SIXTH,
    THIRD,
    blocks_of,
    files_of,
    write_examples,
)
from tests.support.real_nodes import running_cluster
from tests.support.waiting import until

import comity
from comity.chaos.ports import free_ports
from comity.checkers import Recording, check_history
from comity.replica import CoreContext, Members, Recovered, SeededRng

pytestmark = pytest.mark.slow

SELF_CONTAINED = {
    *("replication-modes#0", "blocking-commands#0", "clients-and-failover#0", "cluster-clients#0"),
    *("leases#0", "quick-start#0", "logical-clocks#0", "python-api#0", "recording-histories#0"),
    *(f"{page}#{number}" for page in ("caching", "pubsub", "histories") for number in range(2)),
    *(f"{page}#{number}" for page in ("embedded", "python-client") for number in range(4)),
    *("laboratory#0", "model-checker#0", "workbench#0", "writing-a-protocol#0"),
}
"""The blocks of the third release that are whole programs."""
ETCD_RECIPES = [f"migrating-from-etcd#{number}" for number in range(5)]
LIBRARY_PAGES = {
    1: ("README", "library", "replicated-objects"),
    2: (
        *("authentication", "clocks", "eventual-consistency", "failure-detectors"),
        *("partitioners", "paxos", "tracing", "two-phase-commit"),
    ),
    3: ("connection-pools", "load-balancers", "quorums"),
    4: ("simulated-cluster",),
}
"""The library's pages in the sixth release, by their number of blocks."""
LIBRARY_BLOCKS = {
    f"{page}#{number}" for count, pages in LIBRARY_PAGES.items() for page in pages for number in range(count)
}
CLIENT_BLOCKS = {
    *("transactions#0", "pubsub#0", "quick-start#0", "external-backends#0"),
    *(f"python-client#{number}" for number in range(3)),
}
OBJECT_BLOCKS = {
    *("library#0", "coordination#1", "coordination#2", "replicated-objects#1", "waiting-for-changes#0"),
    *("replicated-values#0", "replicated-values#1"),
}
TEST_BLOCKS = ("testing#0", "testing#1")
ELECTION_BLOCKS = {"coordination#0": "running", "coordination#1": "starting"}
SIMULATED_BLOCKS = ("testing-asyncio-programs#0", "testing-asyncio-programs#1")
RUN = {
    NINTH: {*SIMULATED_BLOCKS, "model-checker#0", "workbench#1"},
    EIGHTH: {*ELECTION_BLOCKS},
    SEVENTH: {*OBJECT_BLOCKS, *TEST_BLOCKS},
    SIXTH: LIBRARY_BLOCKS | CLIENT_BLOCKS,
    FIFTH: {f"building-blocks#{number}" for number in range(10)},
    FOURTH: {"change-feed#0", "leases#1", *ETCD_RECIPES},
    THIRD: SELF_CONTAINED,
    FIRST: {
        *("README#0", "README#1", "clocks#0", "choose-a-guarantee#0", "histories#0", "histories#1"),
        *(f"record-a-history#{number}" for number in range(4)),
        *("write-your-own-core#0", "write-your-own-core#1"),
    },
    SECOND: {
        *("clocks#0", "choose-a-guarantee#0", "histories#0", "histories#1", "leases#0", "explore#0"),
        *(f"record-a-history#{number}" for number in range(4)),
        *(f"{page}#{number}" for page in ("fail-over", "use-from-python") for number in range(3)),
        *("run-applications#0", "use-cluster-clients#0", "use-the-workbench#0", "write-your-own-core#0"),
        "laboratory#0",
    },
}
NOT_RUN = {
    FIRST: {},
    SECOND: {
        **{f"find-your-way#{number}": "a patch to comity's own source" for number in range(4)},
        "see-a-cluster#0": "needs an application that has set up OpenTelemetry",
        "survive-a-liar#0": "needs four nodes and a signed charter",
    },
    THIRD: {
        **{f"source-guide#{number}": "a patch to comity's own source" for number in range(10)},
        **{f"recording-histories#{number}": "as in the second release" for number in (1, 2, 3)},
        **{f"deployment#{number}": "needs a deployed cluster with TLS" for number in range(2)},
        "monitoring#0": "needs an application that has set up OpenTelemetry",
        "byzantine-keyspaces#0": "needs four nodes and a signed charter",
    },
    FOURTH: {
        **{f"source-guide#{number}": "a patch to comity's own source" for number in (1, 3)},
        "cluster-clients#1": "needs Valkey GLIDE",
        "deployment#0": "needs a deployed cluster with TLS",
    },
    FIFTH: {},
    SIXTH: dict.fromkeys(("change-feed#0", "migrating-from-etcd#2"), "a variant of the fourth release's"),
    SEVENTH: {
        "coordination#0": "runs until it is stopped, in three processes on fixed ports",
        "two-phase-commit#1": "needs sessions of two databases",
        "web-servers#0": "a class that does not use comity",
    },
    EIGHTH: {
        **{f"source-guide#{number}": "a patch to comity's own source" for number in (1, 2)},
        **{f"frameworks#{number}": "settings of Celery and RQ" for number in range(3)},
    },
    NINTH: {},
}
both_releases = pytest.mark.parametrize("release", [FIRST, SECOND])
all_releases = pytest.mark.parametrize("release", RELEASES)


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


def run_block(release, name, **context):
    """Run a block with the given global names and return its globals."""
    assert name in RUN[release]
    namespace = {"__name__": "block", **context}
    exec(compile(blocks_of(release)[name], f"{release}:{name}", "exec"), namespace)
    return namespace


def python(*words, **options):
    command = [sys.executable, *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False, **options)


def assert_passes_under_pytest(code):
    Path("test_block.py").write_text(code)
    done = python("-m", "pytest", "--strict-markers", "-p", "no:hypothesispytest", "test_block.py")
    assert (done.returncode, "1 passed" in done.stdout) == (0, True), done.stdout


def cli(words):
    return python("-m", "comity.console.main", *words.split())


@all_releases
def test_every_new_block_is_run_or_has_a_reason_not_to(release):
    earlier = {code for each in RELEASES[: RELEASES.index(release)] for code in blocks_of(each).values()}
    repeated = {name for name, code in blocks_of(release).items() if code in earlier}
    assert blocks_of(release).keys() == RUN[release] | NOT_RUN[release].keys() | repeated


@all_releases
def test_every_import_from_comity_resolves(release):
    programs = [
        data.decode() for path, data in files_of(release).items() if re.match(r"examples/.*py$", path)
    ]
    patches = ("find-your-way", "source-guide")
    programs += [code for name, code in blocks_of(release).items() if not name.startswith(patches)]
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


# -- blocks of the first two releases


@both_releases
@pytest.mark.parametrize("name", ["clocks#0", "histories#0"])
def test_block_with_its_own_assertions_passes(release, name):
    run_block(release, name)


@both_releases
def test_promise_block_describes_a_chain(release):
    assert "linearizable" in run_block(release, "choose-a-guarantee#0")["promise"].levels


@pytest.mark.processes
@pytest.mark.parametrize(("release", "name"), [(FIRST, "README#0"), (SECOND, "use-from-python#0")])
def test_watch_block_updates_the_balance(release, name, store):
    run_block(release, name)
    assert store.get("balance") == "10"


@pytest.mark.parametrize(("release", "name"), [(FIRST, "README#1"), (SECOND, "use-from-python#1")])
def test_embedded_store_block_prints_what_its_comment_says(release, name, capsys):
    run_block(release, name)
    assert capsys.readouterr().out == "PA/EL\n"


@pytest.mark.processes
@both_releases
def test_recording_block_saves_a_history_that_comity_check_accepts(release, store):
    assert len(run_block(release, "record-a-history#0")["h"].history) == 2
    assert cli("check history.jsonl").returncode == 0


@both_releases
def test_recording_fragments_record_one_operation_each(release):
    with Recording() as single, Recording() as transactions:
        assert run_block(release, "record-a-history#1", h=single, store={"x": 3})["value"] == 3
        run_block(release, "record-a-history#2", h=transactions)
    assert [each.result for each in single.history.operations] == [3]
    assert [each.f for each in transactions.history.operations] == ["txn"]


@both_releases
def test_pytest_fragment_passes_with_the_plugin(release):
    context = "import pytest\nfrom comity.checkers import Method\nconnect = dict\n"
    context += "METHODS = {'get': Method('read')}\n"
    assert_passes_under_pytest(context + blocks_of(release)["record-a-history#3"])


@both_releases
@pytest.mark.parametrize(("read", "valid"), [(2, True), (1, False)])
def test_data_type_block_checks_a_counter(release, read, valid):
    counter = run_block(release, "histories#1")["Counter"]()
    with Recording() as recording:
        recording.call("add", "x", 2, lambda: None)
        recording.call("read", "x", None, lambda: read)
    assert check_history(recording.history, counter).valid == valid


# -- the first release


def test_protocol_blocks_of_the_first_release_replicate_in_order():
    protocol = run_block(FIRST, "write-your-own-core#0")["PROTOCOL"]
    deliver = run_block(FIRST, "write-your-own-core#1")["deliver"]
    shared = {"group": "g", "members": Members((1, 2, 3)), "stream": lambda label: SeededRng(0, label)}
    contexts = [CoreContext(node=node, note=print, **shared) for node in (1, 2, 3)]
    cores = {each.node: protocol.build(each, protocol.options(), Recovered()) for each in contexts}
    cores[1].propose(0, 1, b"a")
    cores[1].propose(0, 2, b"b")
    assert deliver(cores) == {node: [b"a", b"b"] for node in cores}


def run_example(name, *prelude):
    """Run an example of the first release and return its output.

    Some examples exit with 1 unless their threads happen to race, so an example gets three attempts.
    """
    write_examples(FIRST, Path())
    runner = "\n".join([*prelude, f"import runpy; runpy.run_path('examples/{name}.py', run_name='__main__')"])
    for _ in range(3):
        done = python("-c", runner)
        assert "Traceback" not in done.stderr, done.stderr
        if done.returncode == 0:
            return done.stdout
    pytest.fail(f"{name} exited with {done.returncode}: {done.stdout}")


def test_first_release_has_no_examples_but_those_tested_here():
    names = {Path(path).stem for path in files_of(FIRST) if path.startswith("examples/")}
    assert names == {"locked_dict", "sqlite_transactions", "redis_register", "postgres_isolation"}


def test_locked_dict_example_runs():
    assert "800 operations, linearizable" in run_example("locked_dict")


def test_sqlite_example_runs():
    assert "240 transactions, strictly serializable" in run_example("sqlite_transactions")


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_redis_example_runs():
    assert "2000 operations of 8 clients, linearizable" in run_example("redis_register")


@pytest.mark.processes
@pytest.mark.skipif(
    not shutil.which("initdb") and not list(Path("/usr/lib/postgresql").glob("*/bin")),
    reason="PostgreSQL is not installed",
)
def test_postgres_example_runs():
    prelude = []
    if "postgres" not in {account.pw_name for account in pwd.getpwall()}:
        # As root, the example runs the server under that account. An unpacked PostgreSQL does not create it.
        prelude = ["import pwd; nobody = pwd.getpwnam('nobody'); pwd.getpwnam = lambda name: nobody"]
    assert "write-skew" in run_example("postgres_isolation", *prelude)


# -- the second release


@pytest.mark.processes
def test_client_and_lease_blocks_run(store):
    with run_block(SECOND, "fail-over#0")["client"] as client:
        run_block(SECOND, "fail-over#1", client=client)
        run_block(SECOND, "leases#0", client=client)["lease"].release()
        assert store.mget("greeting", "visits") == ["hello", "1"]
        assert store.exists("runs", "report") == 2


@pytest.mark.processes
@pytest.mark.parametrize("name", ["fail-over#2", "use-cluster-clients#0"])
def test_sentinel_and_cluster_blocks_write_a_key(name, store):
    run_block(SECOND, name)["client"].close()
    assert store.get("greeting") == "hello"


@pytest.mark.processes
def test_client_cache_block_reads_a_key(store):
    store.set("greeting", "hello")
    with run_block(SECOND, "run-applications#0")["client"] as client:
        assert client.get("greeting") == b"hello"


def test_transaction_block_moves_money():
    with comity.open("data") as embedded:
        embedded.set("current:alice", 100)
        run_block(SECOND, "use-from-python#2", store=embedded)
        assert [int(embedded.get(key)) for key in ("current:alice", "savings:bob")] == [70, 30]


def test_workbench_block_finds_its_violation():
    write_examples(SECOND, Path())
    run_block(SECOND, "use-the-workbench#0")


def test_model_block_is_explored():
    Path("lock.py").write_text(blocks_of(SECOND)["explore#0"])
    done = cli("explore lock.py")
    assert done.returncode == 0, done.stdout + done.stderr


def test_adversary_block_is_accepted_by_the_lab():
    Path("mine.py").write_text(blocks_of(SECOND)["laboratory#0"])
    done = cli("lab flp deterministic --adversary mine.py")
    assert "deterministic escaped" in done.stdout, done.stderr  # The block is the start of an exercise.


def test_protocol_block_of_the_second_release_drives_a_new_protocol():
    assert cli("new protocol relay").returncode == 0
    run_block(SECOND, "write-your-own-core#0")


@pytest.mark.parametrize("name", ["abd", "viewstamped"])
def test_protocol_example_of_the_second_release_passes_a_seed(name):
    write_examples(SECOND, Path())
    done = cli(f"simulate --protocol examples/protocols/{name}.py --nodes 3 --seconds 1 --seed 0")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.processes
@pytest.mark.parametrize("release", [SECOND, FOURTH, FIFTH])
def test_client_examples_run(release, node, store):
    write_examples(release, Path())
    address = f"127.0.0.1:{node.port}"
    done = python("examples/pool_and_cache.py", f"redis://{address}")
    assert done.returncode == 0, done.stderr
    store.set("greeting", "hello")
    saved = python("examples/copy_data.py", "save", address)
    store.flushall()
    loaded = python("examples/copy_data.py", "load", address, input=saved.stdout)
    assert store.get("greeting") == "hello", saved.stderr + loaded.stderr


# -- the third release


@pytest.mark.processes
@pytest.mark.parametrize("name", sorted(SELF_CONTAINED))
def test_block_of_the_third_release_prints_what_its_comments_say(name, store, capsys):
    store.mset({"greeting": "hello", "city": "Porto"})
    store.config_set("notify-keyspace-events", "KA" if name == "pubsub#1" else "")
    if name == "workbench#0":
        write_examples(THIRD, Path())
    if name == "writing-a-protocol#0":
        assert cli("new protocol relay").returncode == 0
    run_block(THIRD, name)
    expected = re.findall(r"print\(.*\)  # (.*)", blocks_of(THIRD)[name])
    assert not expected or capsys.readouterr().out.splitlines() == expected


# -- the fourth release


@pytest.mark.processes
def test_change_feed_block_and_mirror_example_see_a_write(node, store, capsys):
    def mirrored():
        with closing(sqlite3.connect("mirror.db")) as database:
            return database.execute("SELECT key, value FROM keys").fetchall()

    store.execute_command("KEYSPACE CREATE products")
    store.config_set("products:comity-changes", "yes")
    write_examples(FOURTH, Path())
    words = ["examples/sqlite_mirror.py", f"redis://127.0.0.1:{node.port}", "products", "mirror.db"]
    with subprocess.Popen([sys.executable, *words]) as mirror:
        try:
            run_block(FOURTH, "change-feed#0")
            rows = until("a mirrored key", mirrored, retry_on=sqlite3.OperationalError)
        finally:
            mirror.kill()
    assert rows == [(b"products:1", b"lamp")]
    assert capsys.readouterr().out == "b'products:1' b'lamp'\n"


@pytest.mark.processes
def test_async_lease_block_writes_its_report(node, store):
    async def report():
        async with comity.AsyncClient(host="127.0.0.1", port=node.port) as client:
            return await run_block(FOURTH, "leases#1")["report"](client)

    assert asyncio.run(report())
    assert "done" in store.hvals("report")


@pytest.mark.processes
def test_etcd_recipes_lock_update_elect_and_register(node, store):
    def work(_token):
        assert next(recipes["observe"](client)) == b"candidate"
        raise InterruptedError

    recipes, stopped = {}, Event()
    for name in ETCD_RECIPES:
        recipes = run_block(FOURTH, name, **recipes)
    store.config_set("comity-changes", "yes")
    with comity.Client("127.0.0.1", node.port) as client:
        assert recipes["publish"](client, "draft")
        assert "draft" in store.hvals("report")
        store.set("title", "draft")
        recipes["update"](client, "title", bytes.upper)
        assert store.get("title") == "DRAFT"
        with pytest.raises(InterruptedError):
            recipes["campaign"](client, "candidate", work)
        service = Thread(target=recipes["register"], args=(client, "web", "a:80", stopped), daemon=True)
        service.start()
        until("the service is registered", lambda: store.hgetall("services:web") == {"a:80": "ready"})
        stopped.set()
        service.join()
    assert not store.exists("services:web")


# -- the fifth release


@pytest.mark.parametrize("name", sorted(RUN[FIFTH]))
def test_building_block_passes_its_own_assertions(name):
    run_block(FIFTH, name)


# -- the sixth release


def assert_prints_its_comments(release, name, capsys):
    run_block(release, name)
    printed = capsys.readouterr().out
    for comment in re.findall(r"print\(.*\)  # (.*)", blocks_of(release)[name]):
        assert re.search("(?m)^" + ".*".join(map(re.escape, comment.split(" ..."))) + "$", printed)


@pytest.mark.parametrize("name", sorted(LIBRARY_BLOCKS))
def test_library_block_passes_its_assertions_and_prints_what_its_comments_say(name, capsys):
    assert_prints_its_comments(SIXTH, name, capsys)


@pytest.mark.processes
@pytest.mark.parametrize("name", sorted(CLIENT_BLOCKS))
def test_client_block_prints_what_its_comments_say(name, node, store, capsys, monkeypatch):
    monkeypatch.setenv("COMITY_URL", f"redis://127.0.0.1:{node.port}")
    store.mset({"greeting": "hello", "city": "Porto"})
    assert_prints_its_comments(SIXTH, name, capsys)


def test_order_service_passes_its_audit_in_a_simulation():
    write_examples(SIXTH, Path())
    done = python("examples/orders/simulate.py")
    assert done.returncode == 0, done.stdout + done.stderr


# -- the seventh release


@pytest.mark.parametrize("name", sorted(OBJECT_BLOCKS))
def test_block_of_the_seventh_release_prints_what_its_comments_say(name, capsys):
    assert_prints_its_comments(SEVENTH, name, capsys)


@pytest.mark.processes
@pytest.mark.parametrize("name", [TEST_BLOCKS[0], pytest.param(TEST_BLOCKS[1], marks=pytest.mark.soak)])
def test_block_passes_with_the_fixtures_of_the_plugin(name):
    assert_passes_under_pytest(blocks_of(SEVENTH)[name])


# -- the eighth release


@pytest.mark.parametrize(("name", "verb"), ELECTION_BLOCKS.items())
def test_election_block_is_elected_and_does_its_jobs(name, verb, capsys):
    run_block(EIGHTH, name)
    assert re.fullmatch(rf"{verb} the jobs with token \d+\n", capsys.readouterr().out)


# -- the ninth release


@pytest.mark.parametrize("name", SIMULATED_BLOCKS)
def test_simulated_program_passes_its_assertions(name):
    run_block(NINTH, name)


def test_model_with_a_specification_holds():
    Path("lock.py").write_text(blocks_of(NINTH)["model-checker#0"])
    done = cli("explore lock.py")
    assert (done.returncode, "HELD" in done.stdout) == (0, True), done.stdout + done.stderr


@pytest.mark.processes
def test_own_workload_judges_the_broadcast_example():
    write_examples(NINTH, Path())
    run_block(NINTH, "workbench#1")
