"""A backend describes its rows, and another cluster can take them over."""

import json
from contextlib import suppress
from copy import deepcopy
from itertools import combinations
from unittest import mock

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.backup.bootstrap import restored_catalogue
from comity.backup.salvage import salvage
from comity.formats.versions import SUPPORTED
from comity.keyspaces.backends import takeover
from comity.keyspaces.backends.choice import Request, choose
from comity.keyspaces.backends.datasets import survey
from comity.keyspaces.backends.descriptions import join_shared
from comity.keyspaces.catalogue import KeyspaceError
from comity.keyspaces.spared import MARKS, RESERVED
from comity.placement import slot_of
from comity.protocols.engine.contract import (
    DESCRIPTION,
    Claim,
    EngineError,
    Rejected,
    TakenOver,
    Unavailable,
    place_of,
)
from comity.simulator.previous_release import PREVIOUS_FORMATS
from comity.simulator.runtime.external_backend import URL, SimulatedEngine, execute_call
from comity.store.engines.memory import MemoryEngine

pytestmark = pytest.mark.slow

OK, KEYS = b"+OK\r\n", [f"far:{number}" for number in range(12)]
ATTACH = f"KEYSPACE ATTACH far URL {URL}"


class Owner(BackendCluster):
    """A cluster on a given backend. Clusters that share one need different numbers."""

    def __init__(self, backend, number=0, nodes=1, **options):
        self.after_call, self.elsewhere = lambda: None, SimulatedEngine()
        super().__init__(nodes, **options)
        self.foreign = backend
        for host in self.hosts.values():
            for _ in range(1000 * number):
                host.context.random_bytes(8)
        self.elect()
        self.run(500)

    def call_backend(self, node, engine_call):
        then, result = execute_call(self.foreign if engine_call.url == URL else self.elsewhere, engine_call)
        self.after_call()
        then(result)

    def has_keys(self, node=1):
        return self.pipe(*(f"GET {key}" for key in KEYS), node=node) == b"$1\r\n1\r\n" * len(KEYS)


def filled(backend, shards=1, **options):
    cluster = Owner(backend, **options)
    cluster.migrate(f"CREATE far {ENGINE} SHARDS {shards}")
    cluster.pipe(*(f"SET {key} 1" for key in KEYS))
    return cluster


def undescribed(backend, shards=1):
    """Return a cluster whose rows have no descriptions, like those from before format 13."""
    cluster = filled(backend, shards)
    cluster.run(200)
    for rows in backend.rows.values():
        del rows[DESCRIPTION]
    return cluster


@pytest.fixture
def backend():
    return SimulatedEngine()


def test_rows_pass_back_and_forth_and_only_the_last_owner_uses_them(backend):
    old, new = filled(backend, 3), Owner(backend, 1, nodes=3)
    (first,) = survey(backend)
    for count, (owner, other) in enumerate([(new, old), (new, old), (old, new), (new, old)], 1):
        assert owner.ask(ATTACH) == OK
        assert all(map(owner.has_keys, owner.hosts))
        assert b"attached elsewhere" in other.ask("INCR far:count")
        assert owner.ask("INCR far:count") == b":%d\r\n" % count
    new.migrate("ALTER far SHARDS 2 OPTION in_flight 3")
    assert new.has_keys()
    assert [(each.id, len(each.shards)) for each in survey(backend)] == [(first.id, 2)]
    new.migrate("DROP far DELETE")
    new.run(500)
    assert not any(backend.rows.values())
    assert b"has no rows" in old.ask(ATTACH)


def test_previous_cluster_can_neither_move_nor_delete_the_rows(backend):
    old, new = filled(backend), Owner(backend, 1)
    assert new.ask(ATTACH) == OK
    for change in ("ALTER far SHARDS 2 FORCE", "ALTER far REPLICATION raft", "DROP far KEEP"):
        assert b"attached elsewhere" in old.ask(f"KEYSPACE {change}")
    assert b"attached elsewhere" in old.ask("DEL far:0")
    old.migrate("DROP far DELETE")
    old.run(500)
    assert not old.hosts[1].metadata_group.catalogue.leftovers
    assert new.has_keys()
    assert [each.state for each in survey(backend)] == ["live"]


def test_dump_from_any_moment_of_a_migration_has_the_acknowledged_writes(backend):
    cluster, count, seen = filled(backend, 2, nodes=3), 0, set()
    cluster.ask("SET far:count 0000")

    def check():
        shards = choose(survey(backend), Request("far", 0)).shards.values()
        rows = {place: row for shard in shards for place, row in backend.rows[shard.name].items()}
        assert rows.keys() >= {place_of(key.encode()) for key in KEYS}
        assert int(rows[place_of(b"far:count")].value[-4:]) >= count
        seen.add(len(shards))

    cluster.after_call = check
    cluster.send(2, cluster.connect(2), ("KEYSPACE", "ALTER", "far", "SHARDS", "3"))
    while count < 40:
        assert cluster.ask(f"SET far:count {count + 1:04}", node=1 + count % 3) == OK
        count += 1
        cluster.run(20)
    assert seen == {2, 3}


def test_unfinished_copies_in_a_dump_are_erased(backend):
    old, dumps = filled(backend), []
    old.after_call = lambda: dumps.append(deepcopy(backend))
    old.migrate("ALTER far SHARDS 2")
    dump = next(each for each in dumps if len(survey(each)[0].unused) == 2)
    new = Owner(dump, 1)
    assert new.ask(ATTACH) == OK
    new.run(500)
    assert new.has_keys()
    assert len(dump.list_spaces()) == 1


def test_rows_that_have_moved_away_need_force(backend):
    old, dumps = filled(backend), []
    old.after_call = lambda: dumps.append(deepcopy(backend))
    old.migrate("ALTER far REPLICATION raft")
    assert b"drop it" in old.ask(ATTACH)
    new = Owner([each for each in dumps if survey(each)][-1], 1)
    assert b"may be stale" in new.ask(ATTACH)
    assert new.ask(f"{ATTACH} FORCE") == OK
    assert new.has_keys()


def test_attaching_a_restored_dump_leaves_the_original_alone(backend):
    cluster = filled(backend)
    cluster.elsewhere = deepcopy(backend)
    cluster.ask("SET far:later 1")
    assert cluster.ask("KEYSPACE ATTACH far URL simulated://restored") == OK
    assert cluster.has_keys()
    assert cluster.ask("INCRBY far:later 5") == b":5\r\n"
    cluster.run(500)
    assert cluster.ask(ATTACH) == OK
    assert cluster.ask("INCR far:later") == b":2\r\n"


def test_exec_aborts_if_other_rows_were_attached_after_watch(backend):
    cluster = filled(backend)
    cluster.elsewhere, watcher = deepcopy(backend), cluster.connect(1)
    cluster.ask("SET far:0 2")
    cluster.send(1, watcher, ("WATCH", "far:0"))
    assert cluster.ask("KEYSPACE ATTACH far URL simulated://restored") == OK
    cluster.send(1, watcher, ("MULTI",), ("INCR", "far:0"), ("EXEC",))
    cluster.run(100)
    assert cluster.received(1, watcher).endswith(b"*-1\r\n")


def test_namesake_stays_apart_is_reported_and_must_be_picked(backend):
    old, new = filled(backend), Owner(backend, 1)
    (first,) = survey(backend)
    assert first.id in new.change(f"CREATE far {ENGINE}")["decisions"][0]["reason"]
    assert new.ask("INCRBY far:0 7") == b":7\r\n"
    listed = json.loads(new.ask(f"KEYSPACE STORED {URL} far").split(b"\r\n")[1])
    assert [each["id"] for each in listed] == [first.id]
    assert b"several keyspaces" in new.ask(ATTACH)
    assert b"has other keys" in new.ask(f"{ATTACH} ID {first.id}")
    assert b"only be attached as 'far'" in new.ask(f"KEYSPACE ATTACH near URL {URL} ID {first.id}")
    assert old.has_keys()
    assert new.ask(f"{ATTACH} ID {first.id} FORCE") == OK
    assert new.has_keys()
    assert [each.has_keys for each in survey(backend)] == [True, True]


def test_keys_with_the_prefix_are_not_hidden_silently(backend):
    old, new = filled(backend), Owner(backend, 1)
    new.ask("SET far:own 1")
    assert b"has other keys" in new.ask(ATTACH)
    assert new.ask("INCR far:own") == b":2\r\n"
    assert old.has_keys()


def test_database_is_found_by_its_number_after_swapdb(backend):
    old, new = Owner(backend), Owner(backend, 1)
    assert old.pipe("SELECT 1", "SET a 1", "SWAPDB 1 2") == OK * 3
    old.migrate(f"ALTER :db1 {ENGINE}")
    assert b"has no rows" in new.ask(f"KEYSPACE ATTACH :db1 URL {URL}")
    assert new.ask(f"KEYSPACE ATTACH :db2 URL {URL}") == OK
    assert b"uses these rows" in new.ask(f"KEYSPACE ATTACH :db3 URL {URL} ID {survey(backend)[0].id}")
    assert new.pipe("SELECT 2", "INCR a", "FLUSHALL") == OK + b":2\r\n" + OK
    assert [(each.state, each.has_keys) for each in survey(backend)] == [("live", False)]


def test_groups_that_were_stored_without_origins_are_described_at_finalize(backend):
    with mock.patch("comity.keyspaces.catalogue.with_origins", lambda catalogue: catalogue):
        old = filled(backend, 2, formats=PREVIOUS_FORMATS)
    assert [each.state for each in survey(backend)] == ["undescribed"] * 2
    old.finalize()
    old.run(100)
    assert [(each.state, len(each.shards)) for each in survey(backend)] == [("live", 2)]


def test_released_rows_are_picked_by_id(backend):
    old = undescribed(backend, 2)
    old.pipe(*(f"SET far:more{number} 1" for number in range(80)))
    first, second = [each.id for each in survey(backend) if each.state == "undescribed"]
    for ids in (f"{first},{second}", f"{second},{first}"):
        new = Owner(deepcopy(backend), 1)
        assert b"undescribed rows" in new.ask(ATTACH)
        assert b"do not add up" in new.ask(f"{ATTACH} ID {first}")
        assert new.ask(f"{ATTACH} ID {ids}") == OK
        assert new.has_keys()


@pytest.mark.parametrize("method", ["fence", "write"])
def test_interrupted_attachment_can_be_repeated(backend, method, monkeypatch):
    filled(backend, 3)
    new, works, victim = Owner(backend, 1), getattr(backend, method), survey(backend)[0].shards[1].name

    def breaks(space, *args):
        result = works(space, *args)
        if space.name == victim:
            raise EngineError("the connection broke")
        return result

    monkeypatch.setattr(backend, method, breaks)
    assert b"repeat the command" in new.ask(ATTACH)
    monkeypatch.undo()
    third = Owner(backend, 2)
    assert third.ask(ATTACH) == OK
    assert third.has_keys()


def test_only_one_of_two_simultaneous_takeovers_succeeds(backend):
    filled(backend, 2)
    choice = choose(survey(backend), Request("far", 0))
    planned = takeover.plan(choice, Request("far", 0), "other", SUPPORTED.newest, 0)
    takeover.take_over(backend, choice, planned)
    with pytest.raises(Unavailable):
        takeover.take_over(backend, choice, planned)


def test_rows_of_a_later_format_are_refused(backend):
    old = filled(backend)
    later = json.loads(old.rows[DESCRIPTION].value) | {"format": 999}
    old.rows[DESCRIPTION] = old.rows[DESCRIPTION]._replace(value=json.dumps(later).encode())
    assert b"upgrade comity first" in Owner(backend, 1).ask(ATTACH)
    assert old.has_keys()


def test_restored_cluster_keeps_its_generation(backend):
    old, version = filled(backend), 1 << 43
    assert old.ask(ATTACH) == OK
    image, _ = salvage([old.hosts[1]], MemoryEngine())
    claim = Claim.parse(restored_catalogue(image, 1, version).groups_of("far")[0].space)
    assert backend.fences[claim.name] < claim.at(version).epoch < claim.at(version + 1).epoch
    assert Owner(backend, 1).ask(ATTACH) == OK
    with pytest.raises(TakenOver):
        backend.read(claim.at(version), [DESCRIPTION])


def test_shared_rows_are_joined_until_a_cluster_attaches_them(backend):
    cluster = filled(backend)
    with pytest.raises(Rejected, match="not created for sharing"):
        join_shared(backend, survey(backend)[0].id, "app", 0, 13)
    assert join_shared(backend, "app.0", "app", 0, 13) == join_shared(backend, "app.0", "app", 0, 14)
    assert cluster.ask(f"KEYSPACE ATTACH :db1 URL {URL} ID app.0") == OK
    with pytest.raises(TakenOver):
        join_shared(backend, "app.0", "app", 0, 13)


def test_empty_shared_database_is_not_picked_by_name(backend):
    join_shared(backend, "app.1", "app", 1, 13)
    assert b"has no rows" in Owner(backend).ask(f"KEYSPACE ATTACH :db1 URL {URL}")
    assert join_shared(backend, "app.1", "app", 1, 13)


@pytest.mark.parametrize(
    ("restriction", "error"),
    [
        ("COMITY.WRITES BLOCK", b"-READONLY"),
        ("ACL SETUSER default resetkeys ~near:* %R~far:*", b"-NOPERM"),
        ("ACL SETUSER default db=0", b"-NOPERM"),
    ],
)
def test_whoever_may_not_drop_a_keyspace_may_not_replace_its_keys(backend, restriction, error):
    cluster = filled(backend)
    assert cluster.ask(restriction) == OK
    assert cluster.ask("KEYSPACE DROP far DELETE").startswith(error)
    assert cluster.ask(ATTACH).startswith(error)


def test_empty_rows_are_not_erased_if_another_cluster_attaches_them_meanwhile(backend, monkeypatch):
    Owner(backend).migrate(f"CREATE far {ENGINE} SHARDS 1")
    (name,), new = backend.list_spaces(), Owner(backend, 1)

    def retire_late(space):
        monkeypatch.undo()
        assert new.ask(ATTACH) == new.ask("SET far:0 1") == OK
        return backend.retire(space)

    monkeypatch.setattr(backend, "retire", retire_late)
    takeover.erase_if_empty(backend, [Claim(name)])
    assert new.ask("INCR far:0") == b":2\r\n"


def test_released_rows_need_force_where_their_cluster_could_still_erase_them(backend):
    backend.has_guard = False
    old, new = undescribed(backend), Owner(backend, 1)
    command = f"{ATTACH} ID {survey(backend)[0].id}"
    assert b"could still erase" in new.ask(command)
    assert old.has_keys()
    assert new.ask(f"{command} FORCE") == new.ask(ATTACH) == OK


@pytest.mark.parametrize("more_keys", [0, 200])
def test_every_incomplete_choice_of_released_shards_is_refused(backend, more_keys):
    old = undescribed(backend, 3)
    old.pipe(*(f"SET far:more{number} 1" for number in range(1 + more_keys)))
    found = survey(backend)
    ids = [each.id for each in found]
    assert len(choose(found, Request("far", 0, ids)).shards) == 3
    for some in (*combinations(ids, 1), *combinations(ids, 2)):
        # Many keys reveal a gap even if the backend has lost the other shards.
        listed = [each for each in found if each.id in some or not more_keys]
        with pytest.raises(KeyspaceError, match=r"do not add up|another shard"):
            choose(listed, Request("far", 0, some, force=True))


@pytest.mark.parametrize("lost", [*combinations(range(3), 1), *combinations(range(3), 2)])
def test_shards_that_lost_their_descriptions_are_not_attached_without_the_others(backend, lost):
    filled(backend, 3)
    names = [each.name for each in survey(backend)[0].shards]
    for at in lost:
        del backend.rows[names[at]][DESCRIPTION]
    found = survey(backend)
    assert len(choose(found, Request("far", 0, names)).shards) == 3
    for some in (*combinations(names, 1), *combinations(names, 2)):
        with pytest.raises(KeyspaceError, match=r"do not add up|another shard|lack a shard"):
            choose(found, Request("far", 0, some, force=True))


@pytest.mark.parametrize("name", ["far", ":db1"])
def test_mistaken_choice_of_released_rows_can_be_corrected(backend, name):
    undescribed(backend, 2)
    low, high = [each.id for each in sorted(survey(backend), key=lambda it: slot_of(it.shards[0].keys[0]))]
    mistaken = Owner(backend, 1)
    assert mistaken.ask(f"KEYSPACE ATTACH {name} URL {URL} ID {high}:0 FORCE") == OK
    new, correction = mistaken if name == "far" else Owner(backend, 2), f"{ATTACH} ID {low}:0,{high}:8192"
    assert b"nothing was attached" in new.ask(correction)
    database = f"SELECT {int(name != 'far')}"
    for stray in [key for key in KEYS if slot_of(key.encode()) < 8192]:
        assert mistaken.pipe(database, f"SET {stray} 2") == OK * 2
        assert b"do not add up" in new.ask(f"{correction} FORCE")
        mistaken.pipe(database, f"DEL {stray}")
    assert new.ask(f"{correction} FORCE") == OK
    new.run(500)
    assert new.has_keys()
    assert [(each.state, len(each.shards)) for each in survey(backend)] == [("live", 2)]


def test_change_of_in_flight_takes_effect_and_keeps_an_earlier_dump_usable(backend):
    cluster = filled(backend, 2, nodes=3)
    dump = deepcopy(backend)
    for limit in (4, 1):
        cluster.migrate(f"ALTER far OPTION in_flight {limit}")
        cluster.run(200)
        groups = [each for host in cluster.hosts.values() for each in host.router.replicas.values()]
        assert [each.core.options.in_flight for each in groups if each.is_external] == [limit] * 6
    cluster.foreign = deepcopy(dump)
    assert cluster.has_keys()
    cluster.migrate("ALTER far SHARDS 1")
    cluster.run(500)
    cluster.foreign = dump
    assert b"comity keyspace attach" in cluster.ask("GET far:0")
    assert cluster.ask(ATTACH) == OK
    assert cluster.has_keys()


def race_with_migration(moment):
    """Choose rows, begin to migrate them, and take them over after that many backend calls."""
    backend, calls, outcome = SimulatedEngine(), 0, "not reached"
    backend.answer_rows = len(KEYS)
    old = filled(backend)
    choice = choose(survey(backend), Request("far", 0))
    planned = takeover.plan(choice, Request("far", 0), "other", SUPPORTED.newest, 0)

    def interfere():
        nonlocal calls, outcome
        if (calls := calls + 1) == moment:
            outcome = "refused"
            with suppress(Unavailable):
                takeover.take_over(backend, choice, planned)
                outcome = "taken"

    old.after_call = interfere
    old.send(1, old.connect(1), ("KEYSPACE", "ALTER", "far", "SHARDS", "2"))
    old.run(500)
    old.after_call = lambda: None
    return old, outcome


def test_takeover_at_any_moment_of_a_migration_leaves_one_owner_and_all_writes():
    seen = []
    while "not reached" not in seen:
        old, outcome = race_with_migration(len(seen) + 1)
        seen.append(outcome)
        is_written = old.ask("INCR far:count") == b":1\r\n"
        assert not (is_written and outcome == "taken")
        new = Owner(old.foreign, 1)
        assert new.ask(ATTACH) == OK
        assert new.has_keys()
        assert new.ask("INCR far:count") == b":%d\r\n" % (1 + is_written)
    assert {"taken", "refused"} < set(seen)


def test_rows_of_two_backends_may_have_one_name(backend):
    cluster = Owner(backend)
    assert cluster.pipe("SELECT 1", "SET a 1") == OK * 2
    cluster.migrate(f"ALTER :db1 {ENGINE}")
    cluster.elsewhere = deepcopy(backend)
    assert cluster.ask(f"KEYSPACE ATTACH :db2 URL simulated://restored ID {survey(backend)[0].id}") == OK
    assert cluster.pipe("SELECT 1", "INCR a", "SELECT 2", "INCR a") == (OK + b":2\r\n") * 2


@pytest.mark.parametrize("mark", [each for each in MARKS if each != RESERVED])  # That one hides the keys.
def test_attached_keyspace_is_spared_by_the_flushes_that_have_spared_it(backend, mark):
    old = filled(backend)
    assert old.pipe(f"CONFIG SET far:comity-spared-from {mark}") == OK
    old.run(100)
    new = Owner(backend, 1)
    assert new.pipe(ATTACH) == OK
    assert (new.pipe("FLUSHDB"), new.has_keys()) == (OK, mark != "none")
    assert (new.pipe("FLUSHALL"), new.has_keys()) == (OK, mark == "all")
