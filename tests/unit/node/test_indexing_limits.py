"""Only in an entry of format 11 does the indexing of a transaction's writes count toward its hard limit."""

from unittest import mock

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.old_entries import log_in_format

from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.search.upkeep import Upkeep

TEXT = ",".join(f"word{number}" for number in range(100))
LIMITS = StoreLimits(replicated=ReplicatedLimits(visited_per_entry=1000, visited_per_request=60_000))
WRITES = {"HASH": f"HSET doc:%d t {TEXT}", "JSON": f'JSON.SET doc:%d $ {{"t":"{TEXT}"}}'}


def indexed(on="HASH"):
    client = Client(started(3, limits=LIMITS))
    assert client("KEYSPACE CREATE other") == OK
    field = "$.t" if on == "JSON" else "t"
    assert client(f"FT.CREATE i ANALYSIS plain ON {on} PREFIX 1 doc: SCHEMA {field} AS t TEXT") == OK
    return client


def multi(client, commands):
    return client.pipeline("MULTI", *commands, "EXEC")[-1]


def script(client, commands):
    calls = ";".join("redis.call('" + "','".join(command.split()) + "')" for command in commands)
    keys = dict.fromkeys(command.split()[1] for command in commands)
    return client(f"EVAL {calls} {len(keys)} {' '.join(keys)}")


def found(client):
    return client("FT.SEARCH i word7 LIMIT 0 0")[0]


@pytest.mark.slow
@pytest.mark.parametrize("on", WRITES)
@pytest.mark.parametrize("elsewhere", [[], ["SET other:k 1"]])
def test_too_much_indexing_rejects_the_whole_transaction(on, elsewhere, monkeypatch):
    client, writes = indexed(on), [WRITES[on] % number for number in range(60)]
    log_in_format(monkeypatch, 11)
    assert "nothing was done" in str(multi(client, elsewhere + writes))
    assert client("DBSIZE") == found(client) == 0
    multi(client, elsewhere + writes[:30])
    multi(client, elsewhere + writes[30:])
    assert found(client) == 60
    for removal in ("DEL doc:%d", "SET doc:%d 1"):
        assert "nothing was done" in str(multi(client, elsewhere + [removal % n for n in range(60)]))
    assert found(client) == 60


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("run", [multi, script])
@pytest.mark.parametrize("on", WRITES)
@pytest.mark.parametrize("elsewhere", [[], ["SET other:k 1"]])
def test_any_amount_of_indexing_is_accepted_and_seen_by_the_next_search(run, on, elsewhere):
    client = indexed(on)
    run(client, elsewhere + [WRITES[on] % number for number in range(60)])
    assert found(client) == 60
    run(client, elsewhere + [f"DEL doc:{number}" for number in range(60)])
    assert found(client) == 0


def test_indexing_has_no_limit_in_format_10(monkeypatch):
    client = indexed()
    log_in_format(monkeypatch, 10)
    multi(client, [WRITES["HASH"] % number for number in range(60)])
    assert found(client) == 60


@pytest.mark.slow
@pytest.mark.parametrize("run", [multi, script])
def test_transaction_indexes_each_key_once(run):
    client = indexed()
    with mock.patch.object(Upkeep, "update", autospec=True, side_effect=Upkeep.update) as update:
        run(client, [f"HSET doc:{number % 20} t word{number // 20}" for number in range(160)])
    assert update.call_count <= 3 * 20
    assert found(client) == 20
