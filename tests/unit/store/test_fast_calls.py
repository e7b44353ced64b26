"""The fast path of `redis.call` gives the same replies, replicated state and read set as the general path."""

import gc
import random
import struct
import time

import pytest

from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute
from comity.store.machine.state_machine import StateMachine
from comity.store.old_formats import WITH_REDIS_8_COMMANDS
from comity.store.scripts.effects import effects, encode_effects, ignoring_deletions
from comity.store.scripts.fast_calls import with_fast_path
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS, Lua, Program, sha_of
from comity.store.scripts.net_writes import net_writes
from comity.store.scripts.overlay import Overlay

COMMANDS = (
    "set s 1;INCRBY s 2;GET s;get;LPUSH s x;RPUSH l a b;SADD t a;LRANGE l 0 -1;HSET h f v;HGET h f;SPOP t;"
    "XADD x * f v;XADD x * g w;EXISTS s;EXISTS s h;"
    "DEL s h;EXPIRE l 10;SORT l ALPHA;ZADD z 1 a;ZSCORE z a;SET s 1 BAD;GET missing"
)


NO_OPS = (
    "DEL none;UNLINK none;LREM l 0 none;SADD u a;SREM u none;XDEL x 1-1;XTRIM x MAXLEN 9;ZREM z none;"
    "ZREMRANGEBYRANK z 5 6;ZREMRANGEBYSCORE z 5 6;LPOP none;RPOP none 2;ZPOPMIN none;ZPOPMAX none;"
    "RPOPLPUSH none l;LMOVE none l LEFT LEFT"
)
CHANGES = (
    "LREM l 0 a;SADD u b c;SREM u a;XTRIM x MAXLEN 1;ZADD z 2 b 3 c 4 d 5 e 6 f 7 g;ZREM z a;"
    "ZREMRANGEBYRANK z 0 0;ZREMRANGEBYSCORE z 3 3;LPOP l;ZPOPMIN z;ZPOPMAX z;SET d 1;DEL d;ZADD z 9 e"
)
STATE = "XRANGE x - +;LRANGE l 0 -1;SMEMBERS u;SMEMBERS t;ZRANGE z 0 -1 WITHSCORES;EXISTS d s h;PTTL l"


def parse(commands):
    return [command.encode().split() for command in commands.split(";")]


def new_context(cluster_format):
    context = StateMachine(1, MemoryEngine()).context
    context.format, context.now_ms = cluster_format, 1000
    return context


def run_script(lua, text, args, call, overlay):
    overlay.set_protocol(2)
    return lua.run(Program(sha_of(text), text), [], args, call, overlay.set_protocol, 3, bytes)


def validated_reads(overlay):
    """Return what a commit checks: the version of each key, which is 0 if it has to be missing."""
    return {
        key: ignoring_deletions(read)[1:] if not read[1] else read[1] for key, read in overlay.reads.items()
    }


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("cluster_format", [WITH_REDIS_8_COMMANDS - 1, WITH_REDIS_8_COMMANDS])
def test_fast_path_matches_the_general_path(cluster_format, protocol):
    general, fast = Overlay(new_context(cluster_format)), Overlay(new_context(cluster_format))
    call = with_fast_path(fast.call, fast, 10_000, None)
    lua, text = Lua(print), b"redis.setresp(%d) return {redis.pcall(unpack(ARGV))}" % protocol
    for args in parse(f"{COMMANDS};SADD u a;{NO_OPS};{CHANGES}"):
        assert run_script(lua, text, args, call, fast) == run_script(lua, text, args, general.call, general)
        assert (validated_reads(fast), fast.touched_keys) == (validated_reads(general), general.touched_keys)
    expected = [general.call(args) for args in parse(STATE)]
    for overlay in (general, fast):
        replica = new_context(cluster_format)
        replica.index, replica.now_ms = 1, 2000  # The entry is logged later than the run.
        assert effects(replica, encode_effects([], overlay.effects, overlay.now_ms)) == b"+OK\r\n"
        replica.now_ms = overlay.now_ms
        replica.set_protocol(protocol)
        assert [execute(replica, args) for args in parse(STATE)] == expected


@pytest.mark.parametrize("protocol", [2, 3])
def test_write_that_changes_nothing_is_validated_but_not_replicated(protocol):
    overlay = Overlay(new_context(WITH_REDIS_8_COMMANDS))
    overlay.set_protocol(protocol)
    call = with_fast_path(overlay.call, overlay, 10_000, None)
    setup = parse("RPUSH l a;SADD u a;XADD x 1000-0 f v;ZADD z 1 a")
    for args in setup + parse(NO_OPS):
        call(args)
    assert overlay.effects == setup
    assert b"none" in overlay.reads.keys() & overlay.touched_keys


def test_fast_path_passes_on_foreign_keys_excess_writes_and_commands_on_databases():
    overlay = Overlay(StateMachine(1, MemoryEngine()).context)
    call = with_fast_path(lambda args: b"general", overlay, 6, lambda key: key == b"k")
    commands = parse("SET k 1;SET k 2;GET other;GET k;select 1;MOVE k 1;SORT_RO k")
    passed_on = [call(args) == b"general" for args in commands]
    assert passed_on == [False, True, True, False, True, True, True]


def test_move_to_a_foreign_key_is_passed_on():
    overlay = Overlay(new_context(WITH_REDIS_8_COMMANDS))
    call = with_fast_path(lambda args: b"general", overlay, 1000, lambda key: key == b"k")
    assert [call(args) for args in parse("RPOPLPUSH k other;RPOPLPUSH k k")] == [b"general", b"$-1\r\n"]


@pytest.mark.parametrize("protocol", [2, 3])
def test_scripts_see_the_same_hashes_and_scores_on_both_paths(protocol):
    context, lua = new_context(WITH_REDIS_8_COMMANDS), Lua(print)
    many = " ".join(f"f{number} v" for number in range(300))
    setup = (
        f"HSET small a 1 b 2;HSET many {many};HSET wide a {'x' * 9000};SET s 1;"
        "HSET ttl a 1 b 2;HPEXPIRE ttl 5 FIELDS 1 a;HSET gone a 1;PEXPIRE gone 5;ZADD z -0 minus 1 one"
    )
    assert not any(execute(context, args).startswith(b"-") for args in parse(setup))
    context.now_ms += 10
    general, fast = Overlay(context), Overlay(context)
    call = with_fast_path(fast.call, fast, 10_000, None)
    text = b"redis.setresp(%d) return {redis.pcall(unpack(ARGV))}" % protocol
    reads = ";".join(
        f"HMGET {key} a none b a f7;HGETALL {key};HMGET {key} {many}"
        for key in ("small", "many", "wide", "s", "ttl", "gone", "none")
    )
    marks = "ZADD z 0 minus;ZADD z 0 one;ZADD z 0 new;ZADD z 0 new;ZADD s 0 a;ZRANGE z 0 -1 WITHSCORES"
    for args in parse(f"{reads};{marks}"):
        assert run_script(lua, text, args, call, fast) == run_script(lua, text, args, general.call, general)
    assert validated_reads(fast) == validated_reads(general)


TEMPLATES = (
    "EXISTS K;DEL K;UNLINK K;LLEN K;SCARD K;ZCARD K;SREM K F;GET K;SET K V;SET K V PX N;SET K V EX N;INCR K;"
    "HGET K F;HMGET K F F F;HGETALL K;HSET K F V;HSET K F V F V;HSET K F V F;HMSET K F V F V;HINCRBY K F N;"
    "ZADD K N F;ZADD K 0 F;ZRANGEBYSCORE K N N;ZRANGEBYSCORE K 0 N LIMIT N N;XADD K * F V;XADD K * F V F;"
    "XADD K MAXLEN ~ N * F V;XADD K MAXLEN ~ N * F;XADD K MAXLEN N * F V;XTRIM K MAXLEN ~ N;XTRIM K MAXLEN N;"
    "LPUSH K V;RPUSH K F F;LPOP K;RPOP K;RPOP K N;LREM K 1 F;LREM K -1 F;LREM K N F"
)
"""Commands with predictions, in which K is a key, F a field, V a value and N mostly a number."""
SETTLING_TEMPLATES = (
    "PTTL K;TYPE K;XLEN K;XREVRANGE K + - COUNT 2;HLEN K;HDEL K F;ZRANGE K 0 -1 WITHSCORES;LSET K 0 V;"
    "SADD K F;RPOPLPUSH K K;SMOVE K K F;RENAME K K;COPY K K REPLACE;DEL K K;MGET K K;KEYS *;PEXPIRE K N;"
    "APPEND K V;XSETID K 18446744073709551615-18446744073709551614;HPEXPIRE K 99 FIELDS 1 F;"
    "SORT l BY * GET s;FLUSHDB"
)
NUMBERS = "0 1 1 2 3 7 7 120 120 -1 -0 01 1.5 x 9223372036854775807 -9223372036854775808"
KEYS = "s h z x l t many ttl gone none"
KEY_OF_TYPE = {"H": "h", "Z": "z", "X": "x", "I": "s", "G": "s", "L": "l", "R": "l"}


def random_command(draw):
    template = draw.choice((SETTLING_TEMPLATES if draw.random() < 0.2 else TEMPLATES).split(";"))
    keys = [KEY_OF_TYPE.get(template[0], "none")] * 20 + KEYS.split()
    choices = {"K": keys, "F": "abcd", "V": [*NUMBERS.split(), "", "v" * 9000], "N": NUMBERS.split()}
    return [draw.choice(choices.get(word, [word])).encode() for word in template.split()]


def filled_context():
    context = new_context(WITH_REDIS_8_COMMANDS)
    many = " ".join(f"f{number} v" for number in range(49))
    setup = (
        f"SET s 5 PX 500;HSET h a 1 b x;ZADD z -0 a 1 b;RPUSH l a b;SADD t a;HSET many {many};"
        "HSET ttl a 1 b 2;HPEXPIRE ttl 5 FIELDS 1 a;SET gone 1 PX 5" + ";XADD x * f v" * 205
    )
    context.index = 1
    assert not any(execute(context, args).startswith(b"-") for args in parse(setup))
    context.index, context.now_ms = 2, context.now_ms + 10
    return context


def dump(context):
    return [execute(context, [name, key.encode()]) for key in KEYS.split() for name in (b"DUMP", b"PTTL")]


def with_net_writes(context, overlay):
    commands = net_writes(overlay.effects, overlay.drafts)
    assert effects(context, encode_effects([], commands, overlay.now_ms)) == b"+OK\r\n"
    return context


@pytest.mark.slow
@pytest.mark.parametrize(
    "templates",
    [
        "HSET K F F;hmset K F F F F;HINCRBY K F 2;hincrby K F -1",
        "INCR K;incr K",
        "ZADD K F F;zadd K 0 F",
        "LPUSH K F;rpush K F F;LPOP K;RPOP K;RPOP K;LREM K 1 F;LREM K -1 F;RPOPLPUSH K K",
        "LPUSH K F;LPOP K;RPOP K;RPOPLPUSH K K",
    ],
)
def test_net_writes_give_the_same_values_and_ttls_and_touch_the_same_keys(templates):
    def preparation(draw):
        for key in "sh":
            for _ in range(draw.choice([0, 1, 3, 40, 300])):
                yield command(templates.partition(";")[0], draw, key)
            yield [b"PEXPIRE", key.encode(), draw.choice([b"5", b"500", b"500"])]

    def prepared(commands):
        context = new_context(WITH_REDIS_8_COMMANDS)
        context.index = 1
        for args in commands:
            execute(context, list(args))
        context.index, context.now_ms = 2, context.now_ms + 10
        return context

    def command(template, draw, keys):
        words = [draw.choice({"K": keys, "F": "01234"}.get(word, [word])) for word in template.split()]
        return [word.encode() for word in words]

    saved = 0
    for seed in range(150):
        setup = list(preparation(random.Random(seed)))
        draw, context = random.Random(seed), prepared(setup)
        overlay, expected = Overlay(context), prepared(setup)
        call = with_fast_path(overlay.call, overlay, 1 << 30, None)
        for _ in range(draw.choice([3, 10, 60])):
            is_other = draw.random() < 0.03
            choices = "DEL K;PEXPIRE K 99;COPY K K REPLACE;TYPE K" if is_other else templates
            args = command(draw.choice(choices.split(";")), draw, "sh")
            call(args)
            execute(expected, args)
        saved += len(overlay.effects) - len(net_writes(overlay.effects, overlay.drafts))
        unmerged, untouched = prepared(setup), prepared(setup)
        assert effects(unmerged, encode_effects([], overlay.effects, overlay.now_ms)) == b"+OK\r\n"
        assert dump(with_net_writes(context, overlay)) == dump(expected), seed
        for key in (b"s", b"h"):
            watched = untouched.version(key)
            assert context.unchanged(key, *watched) == unmerged.unchanged(key, *watched), seed
    assert saved > 100


@pytest.mark.parametrize("commands", ["LPOP l;LPOP l", "HINCRBY h f 1;" * 50 + "HSET h f " + "v" * 8000])
def test_net_writes_are_not_larger_than_the_commands(commands):
    context = new_context(WITH_REDIS_8_COMMANDS)
    execute(context, [b"RPUSH", b"l", *[b"e" * 500] * 10])
    overlay = Overlay(context)
    call = with_fast_path(overlay.call, overlay, 1 << 30, None)
    for args in parse(commands):
        call(args)
    merged = net_writes(overlay.effects, overlay.drafts)
    assert sum(len(word) for args in merged for word in args) <= overlay.written_bytes


def test_one_slow_pattern_match_counts_as_a_whole_slice_of_work():
    overlay, lua = Overlay(new_context(WITH_REDIS_8_COMMANDS)), Lua(print, limits=LONG_SCRIPT_LIMITS)
    run_script(lua, b"return string.find(string.rep('a', 4000), 'a*b')", [], overlay.call, overlay)
    assert lua.work >= LONG_SCRIPT_LIMITS.slice_work


@pytest.mark.slow
def test_a_few_slow_calls_count_as_a_whole_slice_of_work():
    overlay, lua = Overlay(new_context(WITH_REDIS_8_COMMANDS)), Lua(print, limits=LONG_SCRIPT_LIMITS)

    def slow_call(args):
        second, until_s = int(time.time()), time.process_time() + LONG_SCRIPT_LIMITS.slice_seconds
        while int(time.time() - 0.05) <= second or time.process_time() < until_s:
            pass
        return overlay.call(args)

    run_script(lua, b"redis.call('GET', 'a') redis.call('GET', 'b')", [], slow_call, overlay)
    assert lua.work >= LONG_SCRIPT_LIMITS.slice_work


@pytest.mark.slow
@pytest.mark.parametrize("is_long", [False, True])
def test_random_commands_give_the_same_replies_and_state_with_predictions(is_long):
    lua, text, deferred = Lua(print), b"return {redis.pcall(unpack(ARGV))}", 0
    for seed in range(6 if is_long else 35):
        draw, context = random.Random(seed), filled_context()
        general, fast = Overlay(context), Overlay(context)
        call, before = with_fast_path(fast.call, fast, 1 << 30, None, is_long), dump(context)
        for _ in range(60):
            args = random_command(draw)
            expected = run_script(lua, text, args, general.call, general)
            assert run_script(lua, text, args, call, fast) == expected, (seed, args)
            deferred += any(draft.writes for draft in fast.drafts.values())
            # A prediction may read a key for a command that then turns out to be invalid.
            assert validated_reads(fast).items() >= validated_reads(general).items()
        assert dump(context) == before
        assert effects(context, encode_effects([], fast.effects, fast.now_ms)) == b"+OK\r\n"
        assert dump(context) == dump(general), seed
        assert dump(with_net_writes(filled_context(), fast)) == dump(general), seed
    assert bool(deferred) != is_long


@pytest.mark.slow_after_first
@pytest.mark.parametrize("length", [0, 3, 100, 400])
def test_list_predictions_match_the_handlers_at_both_ends(length):
    lua, text, draw = Lua(print), b"return {redis.pcall(unpack(ARGV))}", random.Random(length)
    templates = ["LPUSH K F", "RPUSH K F F", "LLEN K", "LREM K 1 F", "LREM K -1 F"]
    templates += ["RPOPLPUSH K K", "RPOPLPUSH K s"]
    for pops in ("LPOP K", "RPOP K", "RPOPLPUSH l t"):
        context = new_context(WITH_REDIS_8_COMMANDS)
        context.index = 1
        for args in parse("SET s 1" + "".join(f";RPUSH l {number % 9}" for number in range(length))):
            execute(context, args)
        execute(context, [b"PEXPIRE", b"l", b"500"])
        general, fast = Overlay(context), Overlay(context)
        call, choices = with_fast_path(fast.call, fast, 1 << 30, None), {"K": "lllt", "F": "0123456789"}
        for _ in range(150):
            template = draw.choice([*templates, *[pops] * 7])
            args = [draw.choice(choices.get(word, [word])).encode() for word in template.split()]
            expected = run_script(lua, text, args, general.call, general)
            assert run_script(lua, text, args, call, fast) == expected, args
        context.index = 2
        assert effects(context, encode_effects([], fast.effects, fast.now_ms)) == b"+OK\r\n"
        for args in parse("LRANGE l 0 -1;LRANGE t 0 -1;PTTL l"):
            assert execute(context, args) == call(args) == general.call(args)


@pytest.mark.parametrize("write", ["LPOP q", "LREM q 1 a", "RPOPLPUSH q other"])
@pytest.mark.parametrize("counter", ["scanned_count", "generated_bytes"])
def test_deferred_write_takes_effect_even_if_the_batch_has_used_up_its_work(write, counter):
    context = new_context(WITH_REDIS_8_COMMANDS)
    execute(context, [b"RPUSH", b"q", b"a", b"b"])
    overlay = Overlay(context)
    call = with_fast_path(overlay.call, overlay, 10_000, None)
    setattr(overlay, counter, max(overlay.limits.visited_per_entry, overlay.limits.made_per_entry))
    call(*parse(write))
    assert overlay.effects == parse(write.replace("RPOPLPUSH q other", "LPUSH other b;RPOP q"))
    assert overlay.call([b"LLEN", b"q"]) == b":1\r\n"


def test_overlay_does_not_refer_to_itself():
    overlay = Overlay(new_context(WITH_REDIS_8_COMMANDS))
    assert not any(getattr(each, "__self__", each) is overlay for each in gc.get_referents(overlay))


def test_repeated_score_is_not_replicated():
    overlay = Overlay(new_context(WITH_REDIS_8_COMMANDS))
    call = with_fast_path(overlay.call, overlay, 10_000, None)
    for args in parse("ZADD z 0 a;ZADD z 0 a;ZCARD z;ZADD z 0 a;ZADD z 1 a"):
        call(args)
    assert overlay.effects == parse("ZADD z 0 a;ZADD z 1 a")


@pytest.mark.parametrize(("code", "layout"), [(b"\xca", ">f"), (b"\xcb", ">d")])
def test_cmsgpack_unpacks_floats_exactly(code, layout):
    overlay, lua, draw = Overlay(new_context(WITH_REDIS_8_COMMANDS)), Lua(print), random.Random(1)
    size, text = struct.calcsize(layout), b"return string.format('%.17g', cmsgpack.unpack(ARGV[1]))"
    edges = [struct.pack(layout, float(each)) for each in (0, "-0", 1, -1.5, "inf", "-inf", "nan")]
    subnormal = [bytes(size - 1) + b"\1", b"\0\x0f" + b"\xff" * (size - 2)]
    for data in (*edges, *subnormal, *[draw.randbytes(size) for _ in range(200)]):
        reply = run_script(lua, text, [code + data], overlay.call, overlay).replace(b"-nan", b"nan")
        assert reply.split()[1] == b"%.17g" % struct.unpack(layout, data)
    assert b"Missing bytes" in run_script(lua, text, [code + bytes(size - 1)], overlay.call, overlay)


@pytest.mark.parametrize(
    ("text", "reply"),
    [
        (b"return {1, ok='fine'}", b"+fine\r\n"),
        (b"return {{'a', err='E bad'}, other=1}", b"*1\r\n-E bad\r\n"),
        (b"return {1, nil, 3}", b"*1\r\n:1\r\n"),
        (b"return setmetatable({1}, {__index = function() error('ran') end})", b"*1\r\n:1\r\n"),
        (b"return setmetatable({1}, {__index = {ok='no'}, __metatable = false})", b"*1\r\n:1\r\n"),
        (b"return ''", b"$0\r\n\r\n"),
        (
            b"return {'a', '', 0, 'b', {'c'}, 'd'}",
            b"*6\r\n$1\r\na\r\n$0\r\n\r\n:0\r\n$1\r\nb\r\n*1\r\n$1\r\nc\r\n$1\r\nd\r\n",
        ),
    ],
)
def test_result_is_encoded_by_its_own_fields_without_running_metamethods(text, reply):
    overlay = Overlay(new_context(WITH_REDIS_8_COMMANDS))
    assert run_script(Lua(print), text, [], overlay.call, overlay) == reply


def test_numbers_among_the_arguments_of_a_call_keep_their_places():
    overlay, lua = Overlay(new_context(WITH_REDIS_8_COMMANDS)), Lua(print)
    run_script(lua, b"redis.call('RPUSH', 'l', 1, '1', 1, 0.5, 'a', 0, 1)", [], overlay.call, overlay)
    assert overlay.effects == parse("RPUSH l 1 1 1 0.5 a 0 1")
    reply = run_script(lua, b"return redis.pcall('RPUSH', 'l', 1, true)", [], overlay.call, overlay)
    assert reply.startswith(b"-ERR Command arguments must be strings or integers")


@pytest.mark.parametrize(
    ("element", "backwards", "reply", "visits"),
    [("b", False, b":1\r\n", 2), ("b", True, b":2\r\n", 3), ("none", True, b"$-1\r\n", 5)],
)
def test_search_of_a_short_list_counts_the_elements_up_to_the_match(element, backwards, reply, visits):
    context = new_context(WITH_REDIS_8_COMMANDS)
    push, search = parse(f"RPUSH l a b b c d;LPOS l {element} RANK {-1 if backwards else 1}")
    execute(context, push)
    context.reset_work_counters()
    assert execute(context, search) == reply
    assert context.read_counters[2] == visits
