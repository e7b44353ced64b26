"""A job queue in the manner of BullMQ: three scripts of about eight calls each."""

from hashlib import sha1

from benchmarks.cliffs.operations import Steps
from benchmarks.cliffs.servers import Server
from benchmarks.cliffs.settings import prepared

ADD = """local id = redis.call('INCR', KEYS[1])
local opts = cmsgpack.unpack(cmsgpack.pack({attempts=3, keep=100}))
redis.call('HMSET', ARGV[1] .. id, 'name', 'job', 'data', ARGV[2], 'opts', cjson.encode(opts),
  'timestamp', ARGV[3], 'delay', 0, 'priority', 0)
local max = redis.call('HGET', KEYS[2], 'maxlen') or 1000
redis.call('XADD', KEYS[3], 'MAXLEN', '~', max, '*', 'event', 'added', 'jobId', id)
redis.call('HMGET', KEYS[2], 'paused', 'concurrency')
redis.call('LPUSH', KEYS[4], id)
redis.call('ZADD', KEYS[5], 0, '0')
redis.call('XADD', KEYS[3], 'MAXLEN', '~', max, '*', 'event', 'waiting', 'jobId', id)
return id"""
TAKE = """redis.call('HMGET', KEYS[2], 'paused', 'concurrency')
redis.call('ZRANGEBYSCORE', KEYS[7], 0, ARGV[3], 'LIMIT', 0, 1000)
local id = redis.call('RPOPLPUSH', KEYS[4], KEYS[6])
if not id then return false end
local key = ARGV[1] .. id
redis.call('SET', key .. ':lock', ARGV[2], 'PX', 30000)
redis.call('XADD', KEYS[3], '*', 'event', 'active', 'jobId', id)
redis.call('HMSET', key, 'processedOn', ARGV[3])
redis.call('HINCRBY', key, 'ats', 1)
return {id, redis.call('HGETALL', key)}"""
DONE = """local key = ARGV[1] .. ARGV[4]
if redis.call('EXISTS', key) == 0 then return -1 end
if redis.call('GET', key .. ':lock') ~= ARGV[2] then return -2 end
redis.call('DEL', key .. ':lock')
redis.call('LREM', KEYS[6], -1, ARGV[4])
redis.call('HINCRBY', key, 'atm', 1)
redis.call('HMGET', key, 'parentKey', 'parent')
redis.call('DEL', key)
redis.call('XADD', KEYS[3], '*', 'event', 'completed', 'jobId', ARGV[4])
return 0"""
KEYS = [f"q:{name}" for name in ("id", "meta", "events", "wait", "marker", "active", "delayed")]
ADD_SHA, TAKE_SHA, DONE_SHA = (sha1(text.encode()).hexdigest() for text in (ADD, TAKE, DONE))

with_scripts = prepared(*[("SCRIPT", "LOAD", text) for text in (ADD, TAKE, DONE)])


def job(server: Server, client: int, done: int) -> Steps:
    """Add a job, take one, and finish it."""
    yield [("EVALSHA", ADD_SHA, len(KEYS), *KEYS, "q:", "x" * 100, done)]
    (taken,) = yield [("EVALSHA", TAKE_SHA, len(KEYS), *KEYS, "q:", client, done)]
    assert taken, "the queue is empty"
    replies = yield [("EVALSHA", DONE_SHA, len(KEYS), *KEYS, "q:", client, done, taken[0])]
    assert replies == [0], "a job was lost"
