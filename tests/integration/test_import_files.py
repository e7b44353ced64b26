"""The import of RDB files and AOFs into an embedded store."""

import gzip
import shutil
import time
from contextlib import closing, nullcontext
from pathlib import Path

import pytest
from tests.support.import_sources import (
    FAR_MS,
    LIBRARY,
    contents,
    fill,
    fill_large,
    raw_client,
    source_server,
)
from tests.support.reference_server import encoded, server_program
from tests.support.waiting import until

import comity
from comity.formats.errors import FormatError
from comity.ops.importer import file_source
from comity.ops.importer.aof import scratch
from comity.ops.importer.file_source import import_file
from comity.ops.importer.guard import Guard
from comity.ops.transfer.servers import source_options
from comity.ops.transfer.target import Target
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.listpack import encode_listpack
from comity.store.rdb.writing import length, string

PAST_MS = 1_600_000_000_000
SERVER = shutil.which("valkey-server") or server_program()
MODULE_VALUE = b"\x81" + bytes.fromhex("4d24be0c14ca0003") + b"\5\2{}\2\1\0"


class Destination:
    def __init__(self, store):
        self.socket = store.redis().connection_pool.connection_kwargs["path"]

    def client(self, database=0):
        return raw_client(unix_socket_path=self.socket, db=database)

    def strings(self, database=0):
        client = self.client(database)
        return {key.decode(): client.get(key).decode() for key in client.keys("*")}

    def load(self, path, **options):
        """Import a file, and return the reason for each rejection."""
        with closing(Target(source_options(f"unix://{self.socket}"), **options)) as target:
            import_file(path, target, lambda size: None, Guard(target, overwrites=True))
            target.verify()
            assert not target.report.different
            return {each.key: each.reason for each in target.report.rejections()}


@pytest.fixture(scope="module")
def shared_destination(tmp_path_factory):
    with comity.open(str(tmp_path_factory.mktemp("target"))) as store:
        yield Destination(store)


@pytest.fixture
def destination(shared_destination):
    shared_destination.client().flushall()
    shared_destination.client().execute_command("FUNCTION", "FLUSH")
    return shared_destination


@pytest.fixture
def saved(tmp_path):
    def save(data, name="file"):
        (tmp_path / name).write_bytes(data)
        return tmp_path / name

    return save


def aof(text):
    return b"".join(encoded(command.encode().split()) for command in text.split(";"))


def rdb(*records, version=14):
    data = b"REDIS%04d" % version + b"".join(records) + b"\xff"
    return data + crc64(data).to_bytes(8, "little")


def record(key, value):
    return b"\0" + string(key) + string(value)


def check_files_of_server(program, destination, form):
    settings = ["appendonly yes", "appendfsync always"] * (form != "rdb")
    with source_server(program, *settings) as port:
        sources = {number: raw_client(port=port, db=number) for number in (0, 1, 9)}
        run = sources[0].execute_command
        field_ttls = run("COMMAND", "INFO", "HPEXPIREAT") != [None]
        fill(sources[0], field_ttls=field_ttls)
        fill_large(sources[1], field_ttls)
        run("FUNCTION", "LOAD", LIBRARY)
        if form == "rewritten aof":
            run("BGREWRITEAOF")
            until("the rewrite ends", lambda: b"aof_rewrite_in_progress:0" in run("INFO", "persistence"))
        fill(sources[9], field_ttls=field_ttls)
        run("MOVE", "hash600", 1)
        run("COPY", "stream", "copied", "DB", 1)
        run("SWAPDB", 1, 9)
        run("EVAL", "redis.call('spop', KEYS[1]) redis.call('expire', KEYS[1], 9999)", 1, "set600")
        run("SAVE")
        directory = Path(run("CONFIG", "GET", "dir")[1].decode())
        assert destination.load(directory / "dump.rdb" if form == "rdb" else directory) == {}
        for number, source in sources.items():
            found = contents(destination.client(number), field_ttls=field_ttls)
            assert found == contents(source, field_ttls=field_ttls)
        assert destination.client().fcall("one", 0) == 1
        assert destination.client().xpending_range("stream", "group", "-", "+", 1)[0][2] < 600_000


@pytest.mark.slow
@pytest.mark.skipif(SERVER is None, reason="neither valkey-server nor redis-server 7 is installed")
@pytest.mark.parametrize("form", ["rdb", "aof", "rewritten aof"])
def test_files_of_a_real_server_give_the_same_data(destination, form, monkeypatch):
    monkeypatch.setattr(scratch, "CACHE_BYTES", 10_000)  # The replay then writes to its disk.
    check_files_of_server(SERVER, destination, form)


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_commands_after_a_preamble_are_applied(destination, saved, pack):
    data = rdb(record(b"a", b"old"), record(b"gone", b"1")) + aof("SET a new;DEL gone;SELECT 3;SET b 3")
    assert destination.load(saved(pack(data))) == {}
    assert (destination.strings(), destination.strings(3)) == ({"a": "new"}, {"b": "3"})


@pytest.mark.parametrize(
    "data",
    [
        rdb(record(b"a", b"1"), record(b"b", b"value")).replace(b"value", b"valve"),
        rdb(record(b"a", b"1"))[:-1],
        gzip.compress(rdb(record(b"a", b"1")))[:-3],
        aof("SET a 1") + b"garbage\r\n" + aof("SET b 1"),
        aof("SET a 1;SELECT x;SET b 1"),
        b"text",
        b"",
    ],
    ids=["checksum", "truncated", "gzip", "damaged AOF", "SELECT", "other file", "empty"],
)
def test_damaged_file_is_rejected_before_anything_is_written(destination, saved, data):
    with pytest.raises(FormatError):
        destination.load(saved(data))
    assert destination.strings() == {}


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("tail", [b"", aof("PING")])
def test_unsupported_types_are_listed_and_the_rest_arrives(destination, saved, dry_run, tail):
    array = b"\x1c\3arr\2\1\1\0\3\1x\1\1" + bytes(8)
    empty_module_data = b"\xf7" + MODULE_VALUE[:9] + b"\2\1\2\0\0"
    data = rdb(empty_module_data, b"\7\6series" + MODULE_VALUE, array, record(b"a", b"1")) + tail
    assert destination.load(saved(data), dry_run=dry_run) == {
        b"series": "the module type TSS-DBTKA is not supported",
        b"arr": "the array type is not supported",
    }
    assert destination.strings() == ({} if dry_run else {"a": "1"})


@pytest.mark.parametrize("dry_run", [False, True])
def test_element_past_the_limit_is_listed_and_later_keys_arrive(destination, saved, dry_run):
    elements = string(bytes(2 << 20)) + string(b"x") * 3000
    destination.client().config_set("proto-max-bulk-len", "1mb")
    rejected = destination.load(
        saved(rdb(b"\1\1l" + length(3001) + elements, record(b"a", b"1"))), dry_run=dry_run
    )
    destination.client().config_set("proto-max-bulk-len", 0)
    assert list(rejected) == [b"l"]
    assert destination.strings() == ({} if dry_run else {"a": "1"})


def test_keys_expire_after_the_replay_and_not_during_it(destination, saved):
    text = f"SET kept 1 PXAT {PAST_MS};PEXPIREAT kept {FAR_MS};SET gone 1 PXAT {PAST_MS};INCR gone"
    text += f";HSET h f 1;HPEXPIREAT h {PAST_MS} FIELDS 1 f;HINCRBY h f 1"
    text += f";XADD s 1 f v;PEXPIREAT s {PAST_MS};XADD s 2 f v;PERSIST s"
    assert destination.load(saved(aof(text))) == {}
    assert sorted(destination.client().keys()) == [b"kept", b"s"]
    assert destination.client().xlen("s") == 2


@pytest.mark.parametrize("text", ["SETEX k 900 v", "SET k v NX EX 900", "SET k v;PEXPIRE k 900000"])
def test_relative_expiry_counts_from_the_timestamp_or_from_the_import(destination, saved, text):
    written = int(time.time()) - 500
    destination.load(saved(b"#TS:%d\r\n" % written + aof(text)))
    assert destination.client().expiretime("k") == written + 900
    destination.load(saved(aof(text)))
    assert 800 < destination.client().ttl("k") <= 900


def test_replay_replaces_the_keys_of_the_file_and_spares_others(destination, saved):
    destination.client().mset({"other": 1, "n": 50})
    assert destination.load(saved(aof("SET x 1;FLUSHALL;INCR t;RENAME t n;SET y 1")), match=b"[nx]") == {}
    assert destination.strings() == {"other": "1", "n": "1"}


@pytest.mark.parametrize("tail", [aof("SET b 1")[:-3], b"*3\r", aof("MULTI;SET b 1")])
def test_incomplete_tail_is_reported_and_the_rest_arrives(destination, saved, tail):
    (reason,) = destination.load(saved(aof("MULTI;SET a 1;EXEC") + tail)).values()
    assert "incomplete" in reason
    assert destination.strings() == {"a": "1"}


def test_key_of_a_failed_command_is_listed_unless_it_is_deleted_later(destination, saved):
    text = "TS.ADD a 1 1;RENAME a b;TS.ADD c 1 1;DEL c;SET s x;SUNIONSTORE u s"
    assert sorted(destination.load(saved(aof(text)))) == [b"b", b"u"]
    assert destination.strings() == {"s": "x"}


TIED = "RPUSH l b a;SORT l BY w* ALPHA STORE d"
STREAM = "XADD d 1 f v;XADD d 2 f v"
HASH = f"HSET h a 1 b 2;HPEXPIREAT h {PAST_MS} FIELDS 1 a"
PLACES = "GEOADD g 1 1 a 1 1 b;GEOSEARCHSTORE d g FROMMEMBER a BYRADIUS 1 km"
TOWNS = "GEOADD g 1 1 count 1 2 b 1 3 c 1 3 e"


@pytest.mark.parametrize(
    ("text", "listed"),
    [
        (TIED, "d0"),
        (f"MSET wa 2 wb 1;{TIED};SORT l BY v* STORE e;SORT l ALPHA STORE f;SORT l BY no ALPHA STORE g", ""),
        (f"{TIED};RENAME d e;LMOVE e f LEFT LEFT;MOVE f 1;COPY e g DB 2;SWAPDB 0 3", "e3 f1 g2"),
        (f"{TIED};COPY d e;COPY d f;DEL d l;SET e 1;PEXPIREAT f {PAST_MS}", ""),
        (f"{STREAM};XTRIM d MINID = 1-0 DELREF", "d0"),
        (f"{STREAM};XADD d ACKED MINID = 1-0 3 f v", "d0"),
        (f"{STREAM};XTRIM d MINID = 1-0;XTRIM d MINID 2 DELREF;XTRIM d MAXLEN = 1 ACKED", ""),
        (f"{HASH};COPY h d;COPY h e DB 1;RPUSH l h;SORT l BY no GET *->a STORE f", "d0 e1 f0"),
        (f"{HASH};HPEXPIREAT h {FAR_MS} FIELDS 1 b;HPERSIST h FIELDS 2 a b", "h0"),
        (f"{HASH};HPERSIST h FIELDS 2 a b", ""),
        (f"{HASH};HPEXPIREAT h {FAR_MS} FIELDS 1 a;COPY h d;HPERSIST h FIELDS 2 a b", ""),
        (f"{PLACES} COUNT 1", "d0"),
        (PLACES, ""),
        (f"{PLACES} COUNT 2 ANY", ""),
        (f"{TOWNS};GEOSEARCHSTORE d g FROMMEMBER count BYRADIUS 500 km COUNT 2 STOREDIST", ""),
        (f"{TOWNS};GEORADIUS g 1 1 500 km COUNT 2 STORE d;GEORADIUS g 1 1 500 km COUNT 2 ANY STORE e", "e0"),
        (f"{TOWNS};GEORADIUSBYMEMBER g count 500 km STOREDIST count COUNT 2 DESC", ""),
        (f"{TOWNS};GEORADIUSBYMEMBER g count 500 km STOREDIST d COUNT 3", "d0"),
        (f"{TIED};COPY d e;COPY d f;SORT l ALPHA STORE d;RENAME l e;SADD s a;SUNIONSTORE f s", ""),
        (f"{PLACES} COUNT 1;ZUNIONSTORE d 2 g d;RENAME d d", "d0"),
        (f"{HASH};COPY h d;COPY h e;HDEL d a b;HDEL e b", "e0"),
        (f"{HASH};COPY h d;HDEL d b;HSET h a 3;COPY h d;HDEL d a", "d0"),
        (f"{HASH};HPEXPIREAT h {FAR_MS} FIELDS 2 a b", "h0"),
        ("ZADD z 1 b 2 a;ZRANGESTORE d z [a [a BYLEX;ZADD y 1 a 1 b;ZREMRANGEBYLEX y [a [a", "d0"),
    ],
)
def test_result_that_the_aof_does_not_determine_is_listed(destination, saved, text, listed):
    names = [f"{name[0]} in database {name[1]}".encode() for name in listed.split()]
    assert sorted(destination.load(saved(aof(text)))) == names


def test_expired_fields_make_only_hpersist_uncertain_in_redis_8(destination, saved):
    start = rdb(b"\xfa" + string(b"redis-ver") + string(b"8.8.0"))
    text = f"{HASH};COPY h d;RPUSH l h;SORT l BY no GET *->a STORE e;HPEXPIREAT h {FAR_MS} FIELDS 2 a b"
    text += f";HPEXPIREAT d {FAR_MS} FIELDS 1 b;HPERSIST d FIELDS 2 a b"
    assert list(destination.load(saved(start + aof(text)))) == [b"d in database 0"]


def test_bit_commands_do_not_hide_a_rejection(destination, saved):
    text = "UNKNOWN a;UNKNOWN b;SETRANGE a 0 xy;BITOP NOT c b;DEL b"
    assert sorted(destination.load(saved(aof(text)))) == [b"a", b"c"]


def document(key, text):
    return b"\7" + string(key) + b"\x81" + bytes.fromhex("45e25238df912c03") + b"\5" + string(text) + b"\0"


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("tail", [b"", aof("PING")])
@pytest.mark.parametrize("padding", [0, 200_000], ids=["small", "large"])
def test_json_documents_arrive_unless_they_are_past_a_limit(destination, saved, dry_run, tail, padding):
    text = b'{"b":[1.5,"%b"],"a":null}' % (b"x" * padding)
    data = rdb(document(b"deep", b"[" * 129 + text + b"]" * 129), document(b"k", text)) + tail
    ((key, reason),) = destination.load(saved(data), dry_run=dry_run).items()
    assert (key, "128 levels" in reason) == (b"deep", True)
    assert destination.client().execute_command("JSON.GET", "k") == (None if dry_run else text)


def test_json_commands_are_replayed_and_a_new_document_ends_a_rejection(destination, saved):
    text = 'json.set a . {"n":1,"l":[]};JSON.NUMINCRBY a $.n 2;JSON.SET a $.l [0.1] FPHA FP16 XX'
    for key in "bcd":
        text += f";JSON.SET {key} $ [1];PEXPIREAT {key} {FAR_MS};JSON.DEL {key} $[?(@=~'[[:digit:]]')]"
    problems = destination.load(saved(aof(text + ";JSON.SET c $ 2;JSON.DEL d")))
    assert "FPHA" in problems.pop(b"a in database 0")
    ((key, reason),) = problems.items()
    assert (key, "regular expression" in reason) == (b"b", True)
    run = destination.client().execute_command
    assert run("JSON.MGET", *"abcd", ".") == [b'{"n":3,"l":[0.1]}', None, b"2", None]
    assert run("PEXPIRETIME", "c") == FAR_MS


@pytest.mark.parametrize(("version", "expected"), [(b"7.4.2", [b"{}", b"[]"]), (b"8.0.0", [None, None])])
def test_emptied_document_stays_unless_the_source_is_redis_8(destination, saved, version, expected):
    data = rdb(b"\xfa" + string(b"redis-ver") + string(version), document(b"o", b'{"a":1}'))
    data += aof(f"PEXPIREAT o {FAR_MS};JSON.DEL o $.a;JSON.SET l $ [1];JSON.FORGET l [0]")
    assert destination.load(saved(data)) == {}
    assert destination.client().execute_command("JSON.MGET", "o", "l", ".") == expected
    assert destination.client().pexpiretime("o") == (FAR_MS if expected[0] else -2)


def test_module_commands_whose_result_depends_on_the_server_are_reported(destination, saved):
    doubtful = [
        "JSON.CLEAR # $.s",
        "JSON.DEL # $.l[?(@.t!=1)]",
        "JSON.DEL # $.l[?(@.t=~'1')]",
        "JSON.NUMINCRBY # $.n 0.5",
        "JSON.SET # $.x.y 1",
    ]
    doubtful += [f"JSON.MSET # $ {2**64 + 1}", "DEL #;BF.MADD # a", "DEL #;BF.RESERVE # 0.1 9"]
    doubtful += ["DEL #;BF.INSERT # CAPACITY 9 ERROR 0.1 ITEMS EXPANSION"]
    certain = ["JSON.SET # $.s 1", "JSON.ARRAPPEND # .l 1", "JSON.NUMINCRBY # n 1", "JSON.CLEAR #;JSON.DEL #"]
    certain += [f'JSON.SET # $ [{2**64 - 1},",{2**70}"]', "DEL #;BF.RESERVE # 0.1 9 EXPANSION 2;BF.ADD # a"]
    start = 'JSON.SET # $ {"s":"x","n":1,"l":[{},{"t":1}]};'
    text = ";".join((start + each).replace("#", str(at)) for at, each in enumerate(doubtful + certain))
    assert sorted(int(key.split()[0]) for key in destination.load(saved(aof(text)))) == [
        *range(len(doubtful))
    ]


@pytest.mark.parametrize("tail", [b"", aof("PING")])
@pytest.mark.parametrize("padding", [0, 200_000], ids=["small", "large"])
def test_document_whose_integer_would_be_rounded_is_rejected(destination, saved, tail, padding):
    data = rdb(document(b"long", b'[%d,"%b"]' % (2**64 + 1, b"x" * padding)), record(b"k", b"v")) + tail
    assert "64 bits" in destination.load(saved(data))[b"long"]
    assert destination.strings() == {"k": "v"}


@pytest.mark.parametrize("text", [b"[%d]" % 2**65, b"[" * 999 + b"]" * 999], ids=["long", "deep"])
@pytest.mark.parametrize("change", ["JSON.SET k $ 1", "SET k 1 KEEPTTL"])
def test_rejected_value_passes_its_ttl_on_to_its_replacement(destination, saved, text, change):
    data = rdb(b"\xfc" + FAR_MS.to_bytes(8, "little") + document(b"k", text)) + aof(change)
    assert destination.load(saved(data)) == {}
    assert destination.client().pexpiretime("k") == FAR_MS


def test_rejected_replacement_has_its_own_ttl(destination, saved):
    text = f"SET a 1 PXAT 9999;RESTORE a 0 bad REPLACE;RESTORE b {FAR_MS} bad ABSTTL;JSON.SET b $ 1"
    text += ";SET c 1 PXAT 9999;SUNIONSTORE c a"
    assert list(destination.load(saved(aof(text)))) == [b"a", b"c"]
    assert destination.client().pexpiretime("b") == FAR_MS


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_manifest_may_have_a_byte_order_mark(destination, saved, encoding):
    saved(aof("SET k v"), "log")
    assert destination.load(saved("file log seq 1 type i\r\n".encode(encoding), "a.manifest")) == {}
    assert destination.strings() == {"k": "v"}


def test_replay_leaves_no_key_name_readable_on_disk(destination, saved, tmp_path, monkeypatch):
    (directory := tmp_path / "scratch").mkdir()
    monkeypatch.setattr(file_source, "TemporaryDirectory", lambda **_: nullcontext(str(directory)))
    monkeypatch.setattr(scratch, "CACHE_BYTES", 0)
    assert destination.load(saved(aof(";".join(f"SET xq7secret{n} v" for n in range(500))))) == {}
    stored = b"".join(path.read_bytes() for path in directory.iterdir() if path.suffix in (".sst", ".log"))
    assert (len(stored) > 5000, b"xq7secret" in stored) == (True, False)


def test_scripts_in_an_old_aof_are_run(destination, saved):
    script = b"redis.call('select', 2) return redis.call('incrby', KEYS[1], ARGV[1])"
    sha = destination.client().script_load(script)
    data = encoded([b"EVAL", script, b"1", b"n", b"5"]) + encoded([b"EVALSHA", sha, b"1", b"n", b"2"])
    assert destination.load(saved(data + aof("SET a 1"))) == {}
    assert (destination.strings(), destination.strings(2)) == ({"a": "1"}, {"n": "7"})


def test_stream_commands_of_redis_8_are_translated(destination, saved):
    text = "XADD s IDMP p i 1-1 f v;XGROUP CREATE s g 0;XREADGROUP GROUP g c STREAMS s >"
    text += ";XNACK s g SILENT IDS 1 1-1"
    assert list(destination.load(saved(aof(text)))) == [b"s in database 0"]
    ((entry_id, consumer, _, deliveries),) = destination.client().xpending_range("s", "g", "-", "+", 9)
    assert (entry_id, consumer, deliveries) == (b"1-1", b"", 0)


def test_manifest_gives_the_order_and_no_part_is_imported_alone(destination, saved, tmp_path):
    lines = b'file old seq 1 type h\nfile "a b" seq 2 type i\nfile base seq 2 type b\nfile c seq 3 type i\n'
    saved(lines, "a.manifest")
    base = saved(rdb(record(b"k", b"1")), "base")
    saved(gzip.compress(aof("APPEND k 2;SELECT 1")), "a b.gz")
    with pytest.raises(FormatError, match="lists c, which is missing"):
        destination.load(tmp_path)
    saved(aof("APPEND k 3"), "c")
    with pytest.raises(FormatError, match="only one part"):
        destination.load(base)
    assert destination.load(tmp_path) == {}
    assert destination.strings() == {"k": "123"}
    saved(aof("APPEND k 2;SELECT 1")[:-1], "a b")
    with pytest.raises(FormatError, match="a b: the file ends in an incomplete"):
        destination.load(tmp_path)


def test_forms_that_only_an_aof_may_have_are_replayed(destination, saved):
    text = "XADD s 1 LIMIT 1;XADD s 2 f v;XADD s 3 f v;XADD s 4 f v"
    text += ";XADD s NOMKSTREAM MAXLEN = 3 LIMIT 1 5 LIMIT 1"
    text += ";XADD t 1 f v;XADD t 2 f v;XADD t 3 f v;XTRIM t limit 1 MINID = 3-0"
    text += f";HSET h FIELDS v g v;HPEXPIREAT h {FAR_MS} FIELDS 1 FIELDS NX;HPEXPIREAT h 5 FIELDS 1 g XX"
    text += f";HSETEX h FIELDS 1 EX 1 PXAT {FAR_MS + 1} FNX;HSETEX h FIELDS 1 later v EX 9000"
    assert destination.load(saved(aof(text))) == {}
    run = destination.client().execute_command
    assert run("XRANGE", "s", "-", "+")[::2] == [[b"3-0", [b"f", b"v"]], [b"5-0", [b"LIMIT", b"1"]]]
    assert run("XLEN", "t") == 1
    assert run("HPEXPIRETIME", "h", "FIELDS", 3, "FIELDS", "g", "EX") == [FAR_MS, -1, FAR_MS + 1]
    assert 8000 < run("HTTL", "h", "FIELDS", 1, "later")[0] <= 9000


def packed(*elements):
    return string(encode_listpack(list(elements)))


def listed(*items):
    return b"".join(map(string, items))


def test_compact_hashes_arrive_as_ordinary_ones_from_a_snapshot_and_from_commands(destination, saved):
    names = [b"field%d" % number for number in range(20_000)]
    snapshot = rdb(
        b"\xf2\7\2" + listed(b"age", b"name"),
        b"\xf2\0" + length(len(names)) + listed(*names),
        b"\xfc" + FAR_MS.to_bytes(8, "little") + b"\x1e\1a" + packed(7, 40, b"Ann"),
        b"\x20\1b\7\xc0\x28" + string(b"Ann"),
        record(b"plain", b"1"),
        b"\x20\5large\0" + listed(*names),
        version=15,
    )
    payloads = {
        b"c": b"\x1d\0" + packed(b"age", b"name") + packed(7, 40, b"Ann"),
        b"d": b"\x1d\1\2" + listed(b"age", b"name") + packed(7, 40, b"Ann"),
        b"e": b"\x1f\0" + packed(b"age", b"name") + listed(b"40", b"Ann"),
        b"f": b"\x1f\1\2" + listed(b"age", b"name", b"40", b"Ann"),
        b"short": b"\x1f\1\2" + listed(b"age", b"name", b"40"),
    }
    commands = [[b"RESTORE", key, b"0", each + b"\x0f\0" + bytes(8)] for key, each in payloads.items()]
    client = destination.client()
    for tail, keys, rejected in (b"", "ab", []), (b"".join(map(encoded, commands)), "abcdef", [b"short"]):
        client.flushall()
        assert list(destination.load(saved(snapshot + tail))) == rejected
        assert [client.hgetall(key) for key in keys] == [[b"age", b"40", b"name", b"Ann"]] * len(keys)
        assert (client.pexpiretime("a"), client.pexpiretime("b"), client.get("plain")) == (FAR_MS, -1, b"1")
        assert (client.hlen("large"), client.hget("large", names[-1])) == (len(names), names[-1])


@pytest.mark.parametrize(
    ("records", "version", "message"),
    [
        (b"\x20\1k\7\1v", 15, "template 7 is not defined"),
        (b"\xf2\7\1\1a\xf2\7\1\1b", 15, "defined twice"),
        (b"\xf2\7\1\1a\x1e\1k" + packed(7, 1, 2), 15, "one value for each"),
        (b"\xf2\7\2\1a\1a\x1e\1k" + packed(7, 1, 2), 15, "one value for each"),
        (b"\x1e\1k" + packed(), 15, "template's ID"),
        (b"\x1f\1k\1\1\1a\1v", 9, "unknown RDB type 31"),
        (b"\x22\1k" + bytes(8) + packed(b"member", FAR_MS), 17, "unknown RDB type 34"),
    ],
)
def test_file_with_a_value_that_cannot_be_understood_imports_nothing(
    destination, saved, records, version, message
):
    with pytest.raises(FormatError, match=message):
        destination.load(saved(rdb(record(b"first", b"1"), records, version=version)))
    assert destination.strings() == {}


def test_member_ttls_of_keydb_are_reported(destination, saved):
    data = rdb(b"\2\1s\1\1m", b"\xfa" + listed(b"keydb-subexpire-key", b"m"), version=9)
    assert list(destination.load(saved(data))) == [b"member TTLs"]
