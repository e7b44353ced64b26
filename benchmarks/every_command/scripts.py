"""Lua scripts like those of rate limiters, locks and job queues, and one for each of Lua's libraries."""

SCRIPTS = {
    "counter": """
        local n = redis.call('INCR', KEYS[1])
        if n == 1 then redis.call('PEXPIRE', KEYS[1], 900000) end
        return n""",
    "window": """
        local now = tonumber(ARGV[1])
        redis.call('ZREMRANGEBYSCORE', KEYS[1], 0, now - 4000)
        if redis.call('ZCARD', KEYS[1]) >= 100 then return 0 end
        redis.call('ZADD', KEYS[1], now, now)
        return redis.call('PEXPIRE', KEYS[1], 900000)""",
    "bucket": """
        local now, old = tonumber(ARGV[1]), redis.call('HMGET', KEYS[1], 'tokens', 'at')
        local tokens = math.min(10, (tonumber(old[1]) or 10) + (now - (tonumber(old[2]) or now)) / 170) - 1
        redis.call('HSET', KEYS[1], 'tokens', tokens, 'at', now)
        return {tokens >= 0 and 1 or 0, tostring(tokens)}""",
    "release": """
        if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end
        return 0""",
    "cjson": """
        local job = cjson.decode(ARGV[1])
        job.attempts = job.attempts + 1
        return redis.call('SET', KEYS[1], cjson.encode(job))""",
    "cmsgpack": """
        local job = {}
        for n = 1, 20 do job['field' .. n] = n % 2 == 0 and n * 1000 or ARGV[1] end
        return cmsgpack.unpack(cmsgpack.pack(job)).field2""",
    "struct": """
        return {struct.unpack('>I4dI2c0', struct.pack('>I4dI2c0', 7, ARGV[1], #ARGV[2], ARGV[2]))}""",
    "bit": """
        local h = 0
        for n = 1, #ARGV[1] do h = bit.band(bit.bxor(bit.lshift(h, 5), ARGV[1]:byte(n)), 0xFFFFFF) end
        return h""",
    "patterns": """
        local found = {}
        for word in ARGV[1]:gmatch('[^:]+') do
            found[#found + 1] = word:match('^%a+') or word:gsub('%d', '0')
        end
        return {ARGV[1]:find(':', 1, true), #found}""",
    "sum": """
        local sum, all = 0, redis.call('HGETALL', KEYS[1])
        for n = 2, #all, 2 do sum = sum + #all[n] end
        return sum""",
}
