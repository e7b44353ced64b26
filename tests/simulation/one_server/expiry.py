"""A key or a hash field exists until its expiry time, and never after it."""

from itertools import count
from typing import ClassVar

from tests.simulation.one_server.clients import FORMS, PREFIXES, Call, Judge, wall_ms

from comity.units import MICROSECOND_NS, MILLISECOND_NS

KEY_READS = {
    "GET @": lambda reply: reply is not None,
    "EXISTS @": bool,
    "PTTL @": lambda reply: reply != -2,
    "MGET @ absent whole:absent": lambda reply: reply[0] is not None,
    "KEYS @*": bool,
}
FIELD_READS = {
    "HGET @ brief": lambda reply: reply is not None,
    "HEXISTS @ brief": bool,
    "HGETALL @": lambda reply: "brief" in reply,
    "HPTTL @ FIELDS 1 brief": lambda reply: reply != [-2],
}
"""Each read, with whether its reply shows the key or the field."""
LIVES_MS = (15, 50, 90, 90, 400)


class Expiry(Judge):
    name = "expiry"
    NEEDS: ClassVar = {"live": 3, "expired key": 6, "expired field": 6, "expired in a script": 3}

    def clients(self):
        self._numbers = count()
        self._idle = {node: [] for node in self.nodes}
        return map(self._writer, self.nodes)

    def _writer(self, node):
        connection, stream = self.connect(node), self.stream
        while not self.is_ending:
            yield self.beat(60_000)
            key, life_ms = f"{stream.pick(PREFIXES)}token:{next(self._numbers)}.", stream.pick(LIVES_MS)
            at_ms = wall_ms(self.world.now_ns) + life_ms
            is_field, is_relative = stream.chance(0.5), stream.chance(0.4)
            if is_field:
                expire = f"HPEXPIRE {key} {life_ms}" if is_relative else f"HPEXPIREAT {key} {at_ms}"
                commands = [f"HSET {key} brief 1 lasting 1", f"{expire} FIELDS 1 brief"]
            else:
                commands = [f"SET {key} 1 PX {life_ms}" if is_relative else f"SET {key} 1 PXAT {at_ms}"]
            yield connection, (write := Call(commands, stream.pick(FORMS[is_field:]), (key,)))
            if not write.is_ok:
                continue
            ends = (wall_ms(write.sent_ns) + life_ms, wall_ms(write.done_ns) + life_ms)
            span_ms = ends if is_relative else (at_ms, at_ms)
            for reader in stream.shuffled(self.nodes)[:3]:
                self.start(self._reader(reader, write, is_field, span_ms))
            yield life_ms * MILLISECOND_NS

    def _reader(self, node, write, is_field, span_ms):
        """Read once, near the expiry time, which lies within `span_ms`."""
        stream, (key,) = self.stream, write.keys
        offset_us = stream.pick((-40_000, -12_000, 1000, 1000, 1000, 3000, 30_000)) + stream.below(500)
        yield (span_ms[1] - wall_ms(self.world.now_ns)) * MILLISECOND_NS + offset_us * MICROSECOND_NS
        text, shows = stream.pick([*(FIELD_READS if is_field else KEY_READS).items()])
        read = Call([text.replace("@", key)], stream.pick(("plain", *FORMS)), (key,))
        if read.form != "plain" and stream.chance(0.5):  # A write sends it through the log.
            read.commands.append(f"INCR {stream.pick(PREFIXES)}reads")
        connection = self._idle[node].pop() if self._idle[node] else self.connect(node)
        yield connection, read
        self._idle[node].append(connection)
        if read.is_ok and wall_ms(read.sent_ns) > span_ms[1]:
            self.require(not shows(read.replies[0]), "returned after its expiry", write, read)
            self.evidence["expired field" if is_field else "expired key"] += 1
            self.evidence["expired in a script"] += read.form == "script"
        elif read.is_ok and wall_ms(read.done_ns) < span_ms[0]:
            self.require(shows(read.replies[0]), "missing before its expiry", write, read)
            self.evidence["live"] += 1
