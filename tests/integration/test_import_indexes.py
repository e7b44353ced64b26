"""An import brings the definitions of search indexes along, or says that it does not."""

from contextlib import closing
from types import SimpleNamespace

import pytest
import redis
from tests.support.cli_output import run_cli
from tests.support.import_sources import raw_client
from tests.support.tiers import soak_except

import comity
from comity.cli.import_report import problem_lines
from comity.formats.resp import as_mapping
from comity.ops.diff import comparison
from comity.ops.errors import CommandError
from comity.ops.follow import search_indexes
from comity.ops.follow.search_indexes import IndexDuties
from comity.ops.importer.aof.replay import Replay
from comity.ops.importer.aof.scratch import ScratchStore
from comity.ops.importer.guard import Guard
from comity.ops.importer.indexes import IndexSpec
from comity.ops.importer.indexes.copier import IndexCopier, _read
from comity.ops.importer.indexes.extras import IndexExtras
from comity.ops.importer.indexes.info import create_arguments
from comity.ops.importer.key_copier import KeyCopier
from comity.ops.importer.live_source import LiveImport
from comity.ops.transfer.connection import BulkConnection
from comity.ops.transfer.servers import SourceServers, source_options
from comity.ops.transfer.target import Target
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import SEARCH_ALIAS, SEARCH_INDEXES, RdbFile
from comity.store.rdb.skipping import _MODULE_NAME_ALPHABET

pytestmark = pytest.mark.no_processes

BOOKS = (
    "ON JSON PREFIX 2 a: b: STOPWORDS 1 the SCHEMA $.t AS t TEXT WEIGHT 2 NOSTEM SORTABLE UNF "
    "$.g[*] AS g TAG CASESENSITIVE INDEXMISSING $.s AS s TAG SEPARATOR ; $.n AS n NUMERIC SORTABLE NOINDEX "
    "$.v AS v VECTOR HNSW 12 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 M 8 EF_CONSTRUCTION 9 EF_RUNTIME 7"
)
CHANGES = ("FT.ALTER i SCHEMA ADD b TAG", "FT.ALIASUPDATE a j", "FT.ALIASADD b i")


class Store:
    def __init__(self, opened):
        self.path = opened.redis().connection_pool.connection_kwargs["path"]
        self.options = source_options(f"unix://{self.path}")

    def __call__(self, text, database=0):
        with raw_client(unix_socket_path=self.path, db=database) as client:
            return client.execute_command(*text.split())


@pytest.fixture(scope="module")
def opened(tmp_path_factory):
    directory = tmp_path_factory.mktemp("stores")
    with comity.open(str(directory / "source")) as first, comity.open(str(directory / "target")) as second:
        yield Store(first), Store(second)


@pytest.fixture
def stores(opened):
    for store in opened:
        store("FLUSHALL")
        store("CONFIG SET comity-search-analysis plain")
    return opened


def run_import(source, destination, overwrites=True, **options):
    with (
        closing(SourceServers(source.options)) as servers,
        closing(Target(destination.options, **options)) as target,
    ):
        servers.discover()
        list(LiveImport(servers, target, lambda count: None, Guard(target, overwrites=overwrites)).passes(5))
        assert not target.report.changing
        return {each.key: each.reason for each in target.report.rejections()}


def test_diff_finds_indexes_that_are_missing_or_defined_otherwise(stores, capsys, monkeypatch):
    monkeypatch.setattr(comparison, "RECHECK_PAUSE_S", 0)
    source, destination = stores
    source("FT.CREATE same SCHEMA color TAG")
    destination("FT.CREATE same ON HASH SCHEMA color AS color TAG")
    source("FT.CREATE other SCHEMA size TAG")
    destination("FT.CREATE other SCHEMA size NUMERIC")
    source("FT.CREATE missing SCHEMA size TAG", database=3)
    code, out, _ = run_cli(capsys, "diff", f"unix://{source.path}", f"unix://{destination.path}")
    assert code == 1
    assert out.splitlines()[:-1] == [
        "search index other in database 0: the definition differs",
        "search index missing in database 3: only in A",
    ]


@pytest.mark.parametrize("change", soak_except(CHANGES, *CHANGES[:2]))
def test_repeated_import_keeps_an_index_that_the_destination_has_changed(stores, change):
    source, destination = stores
    for command in ("FT.CREATE i SCHEMA a TAG", "FT.CREATE j SCHEMA a TAG", "FT.ALIASADD a i"):
        source(command)
    assert run_import(*stores, overwrites=False) == run_import(*stores, overwrites=False) == {}
    destination(change)
    with pytest.raises(CommandError, match="--overwrite"):
        run_import(*stores, overwrites=False)


def test_live_import_creates_and_replaces_indexes_and_keeps_the_others(stores):
    source, destination = stores
    source("HSET h color red")
    source("FT.CREATE colors SCHEMA color TAG")
    source(f"FT.CREATE books {BOOKS}", database=3)
    destination("FT.CREATE colors SCHEMA size NUMERIC")
    destination("FT.CREATE own SCHEMA size NUMERIC")
    assert run_import(source, destination, dry_run=True) == {}
    assert destination("FT._LIST", database=3) == []
    assert run_import(source, destination) == {}
    assert destination("FT.SEARCH colors @color:{red} NOCONTENT") == [1, b"h"]
    assert sorted(destination("FT._LIST")) == [b"colors", b"own"]
    assert create_arguments(destination("FT.INFO books", database=3)) == tuple(BOOKS.encode().split())
    assert run_import(source, destination, databases={3: 5}) == {}
    assert destination("FT._LIST", database=5) == [b"books"]


def described(store):
    infos = [as_mapping(store(f"FT.INFO {name.decode()}")) for name in store("FT._LIST")]
    return {each[b"index_name"]: (each[b"analysis"], each[b"aliases"], each[b"attributes"]) for each in infos}


@pytest.mark.parametrize("setting", soak_except(["plain", "redis"], "redis"))
def test_import_keeps_analysis_aliases_and_added_fields_under_any_setting(stores, setting):
    source, destination = stores
    destination(f"CONFIG SET comity-search-analysis {setting}")
    for commands in (
        "FT.CREATE p SCHEMA t TEXT; CONFIG SET comity-search-analysis redis; FT.CREATE r SCHEMA t TEXT",
        "FT.ALIASADD a p; FT.ALIASADD b r; FT.ALIASADD c r; FT.ALTER p SCHEMA ADD u TEXT",
        "FT.ALIASUPDATE a r; FT.ALIASUPDATE b p; FT.ALIASDEL c",
        "FT.CREATE a PREFIX 1 x ANALYSIS plain SCHEMA n NUMERIC",
    ):
        for command in commands.split(";"):
            source(command)
        assert run_import(source, destination) == {}
        assert described(destination) == described(source)
    found = {name: each[:2] for name, each in described(destination).items()}
    assert found == {b"p": (b"plain", [b"b"]), b"r": (b"redis", [b"a"]), b"a": (b"plain", [])}


def test_follower_drops_what_the_source_lacks_and_reports_what_is_refused(stores):
    source, destination = stores
    source("FT.CREATE first SCHEMA a TAG")
    destination("FT.CREATE stray SCHEMA a TAG")
    destination("FT.CREATE stray SCHEMA a TAG", database=3)
    with closing(SourceServers(source.options)) as servers, closing(Target(destination.options)) as target:
        duties = IndexDuties(servers, IndexCopier(target, owns_indexes=True))
        duties.prepare()
        assert (destination("FT._LIST"), destination("FT._LIST", database=3)) == ([b"first"], [])
        source("FT.DROPINDEX first")
        source("FT.CREATE second SCHEMA a TAG")
        destination("ACL SETUSER default -ft.create")
        duties.finish(0)
        destination("ACL SETUSER default +ft.create")
        assert [each.key for each in target.report.rejections()] == [b"search index second in database 0"]
        duties.finish(0)
        assert (destination("FT._LIST"), target.report.is_complete) == ([b"second"], True)


def test_indexes_that_vanish_in_a_restart_of_the_source_stay_until_the_cutover(stores, monkeypatch):
    source, destination = stores
    info, restarted = BulkConnection.info, {}
    monkeypatch.setattr(BulkConnection, "info", lambda *args: info(*args) | restarted)
    monkeypatch.setattr(search_indexes, "READ_EVERY_S", 0)
    source("FT.CREATE lost SCHEMA a TAG")
    source("FT.CREATE dropped SCHEMA a TAG")
    with closing(SourceServers(source.options)) as servers, closing(Target(destination.options)) as target:
        duties = IndexDuties(servers, IndexCopier(target, owns_indexes=True))
        duties.prepare()
        restarted["run_id"] = "new"
        for name in ("lost", "dropped"):
            source(f"FT.DROPINDEX {name}")
            duties.prepare()
        assert destination("FT._LIST") == [b"lost"]
        duties.finish(0)
        assert destination("FT._LIST") == []


def test_synonyms_and_aliases_that_cannot_be_listed_are_rejected(stores):
    replies = {
        b"FT.SYNDUMP": [b"movie", [b"1"], b"film", [b"1"]],
        b"FT.ALIASADD": redis.ResponseError("wrong arity"),
    }
    module = SimpleNamespace(is_comity=False, masters=[None], call=lambda _, __, words: replies[words[0]])
    with closing(Target(stores[1].options)) as target:
        extras, indexes = IndexExtras(module, target), {(0, b"v1"): IndexSpec((b"SCHEMA", b"t", b"TEXT"))}
        extras.report(indexes)
        aliases, synonyms, _ = problem_lines(target.report)
        assert ("cannot list" in aliases, "movie, film" in synonyms) == (True, True)
        replies[b"FT.SYNDUMP"] = redis.ResponseError("NOPERM")
        extras.report(indexes)
        assert target.report.rejected_count == 2
        replies = dict.fromkeys(replies, redis.ResponseError("unknown command"))
        extras.report(indexes)
        assert target.report.is_complete
        assert "lack phonetic" in next(problem_lines(target.report))


def test_document_of_a_running_source_is_rejected_if_an_integer_would_be_rounded(stores, monkeypatch):
    stores[0]("JSON.SET k $ 1")
    monkeypatch.setattr(
        KeyCopier, "call", lambda *_: b"%d" % (2**64 + 1)
    )  # Valkey's module keeps the digits.
    assert "64 bits" in run_import(*stores)[b"k"]


def test_definition_is_rebuilt_from_the_fields_that_redis_reports(stores):
    source, _ = stores
    source(f"FT.CREATE books LANGUAGE german SCORE 0.5 {BOOKS}")
    info = source("FT.INFO books")
    at = info.index(b"create_arguments")
    assert IndexSpec(create_arguments(info[:at] + info[at + 2 :])).is_defined_like(
        IndexSpec(tuple(info[at + 1]))
    )


def test_definition_is_rebuilt_from_the_nested_fields_of_valkey():
    space = [b"dimensions", 3, b"distance_metric", b"IP", b"data_type", b"FLOAT32"]
    attributes = [
        b"identifier c attribute color type TAG SEPARATOR ; CASESENSITIVE 0 size 4".split(),
        [*b"identifier v attribute v type VECTOR index".split(), [*space, b"algorithm", [b"name", b"FLAT"]]],
    ]
    rules = [b"key_type", b"HASH", b"prefixes", [b"p"], b"filter", b"@n>1"]
    assert b" ".join(create_arguments([b"index_definition", rules, b"attributes", attributes])) == (
        b"ANALYSIS redis ON HASH PREFIX 1 p FILTER @n>1 SCHEMA c AS color TAG SEPARATOR ; "
        b"v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 3 DISTANCE_METRIC IP"
    )
    with pytest.raises(ValueError, match="create it yourself"):
        create_arguments([b"fields", []])


@pytest.mark.parametrize(("error", "count"), [("NOPERM no", 1), ("ERR unknown command 'FT._LIST'", 0)])
def test_denied_listing_is_not_taken_for_an_empty_one(error, count):
    assert len(_read(lambda *_: redis.ResponseError(error), [], is_comity=False)) == count


def test_indexes_that_redis_lists_in_every_database_belong_to_the_first():
    replies = {b"FT._LIST": [b"i"], b"FT.INFO": [b"create_arguments", [b"SCHEMA"]], b"FT.ALIASLIST": [b"a"]}
    assert _read(lambda _, name, *__: replies[name], [2], is_comity=False) == {
        (0, b"i"): ((b"SCHEMA",), {b"a"})
    }


@pytest.mark.parametrize(
    ("module", "fields", "lost"),
    [
        ("ft_index0", b"\2\1\5\1i", [SEARCH_INDEXES]),
        (
            "ft_index0",
            b"\2\2\5\1i\2\0\2\1\5\3the\2\0\2\1\5\2a\0\5\1j\2\0\2\1\5\2b\0",
            [SEARCH_INDEXES, SEARCH_ALIAS + b"a", SEARCH_ALIAS + b"b"],
        ),
        ("ft_index0", b"\2\0", []),
        ("scdtype00", b"\2\0", []),
        ("scdtype00", b"\2\1\5\1d", [b"data of module type scdtype00"]),
        ("GearsType", b"\2\0\5\4code", [b"data of module type GearsType"]),
    ],
)
def test_file_with_indexes_reports_them(module, fields, lost):
    identifier = sum(_MODULE_NAME_ALPHABET.index(each) << 58 - 6 * at for at, each in enumerate(module))
    data = b"REDIS0011\xf7\x81%b\2\1%b\0\xff%b" % (identifier.to_bytes(8, "big"), fields, bytes(8))
    losses = []
    RdbFile(FileReader([data]), lambda *loss: losses.append(loss[1])).verify()
    assert losses == lost


@pytest.mark.parametrize("name", [b"FT.CREATE", b"FT._CREATEIFNX", b"_FT._CREATEIFNX"])
def test_replayed_definition_is_reported_and_marks_no_key(tmp_path, name):
    losses = []
    with closing(ScratchStore(str(tmp_path))) as store:
        replay = Replay(store, 1, lambda *loss: losses.append(loss[1]))
        replay.execute([name, b"i", b"SCHEMA", b"a", b"TAG"], 1)
        replay.execute([b"FT._DROPINDEXIFX", b"i"], 1)
        assert (losses, store.database(0).cell(b"i")) == ([SEARCH_INDEXES], None)


def test_libraries_find_the_modules_that_they_look_for(stores):
    with redis.Redis(unix_socket_path=stores[0].path, decode_responses=True) as client:
        for listed in (client.module_list(), client.info()["modules"]):
            assert [each["name"] for each in listed] == ["bf", "ReJSON", "search"]
