"""A flush deletes all earlier keys of every keyspace at one instant, and no later ones."""

from itertools import count
from typing import ClassVar

from tests.simulation.one_server.clients import FORMS, Call, Judge, spread

KEYS_PER_WRITE = 4


class Flushes(Judge):
    name = "flushes"
    NEEDS: ClassVar = {"flushed": 4, "kept": 3}

    def clients(self):
        self._writes, self._flushes = {}, []
        return (self._writer(), self._flusher(), *map(self._reader, self.nodes))

    def _writer(self):
        pool = [self.connect(node) for node in self.nodes]
        for number in count():
            if self.is_ending:
                return
            yield self.beat(20_000)
            keys = tuple(spread(f"flushed:{number}", KEYS_PER_WRITE))
            self._writes[keys] = call = Call(["MSET " + " ".join(f"{key} 1" for key in keys)])
            yield self.stream.pick(pool), call

    def _flusher(self):
        pool = [self.connect(node) for node in self.nodes]
        while not self.is_ending:
            for _ in range(self.stream.between(1, 3)):
                yield self.beat(20_000)
            if "kept" in self.lacking:  # After a flush with an unknown outcome, no key has to be kept.
                continue
            name, form = self.stream.pick(("FLUSHDB", "FLUSHALL")), self.stream.pick(("plain", *FORMS))
            self._flushes.append(call := Call([name], form))
            yield self.stream.pick(pool), call

    def _reader(self, node):
        connection = self.connect(node)
        while not self.is_ending:
            yield self.beat(50_000)
            writes = [*self._writes.items()]
            if lists := self.stream.chance(0.3) or not writes:
                read = Call(["KEYS *flushed:*"])
            else:
                writes = writes[-3:]
                asked = [key for keys, _ in writes for key in keys]
                read = Call([f"MGET {' '.join(asked)}"])
            yield connection, read
            if read.is_ok:
                (reply,) = read.replies
                found = reply if lists else [key for key, value in zip(asked, reply, strict=True) if value]
                for keys, write in writes:
                    self._judge(write, read, sum(key in found for key in keys))

    def _judge(self, write, read, found):
        flushes = [each for each in self._flushes if each.outcome != "fail" and each.done_ns > write.sent_ns]
        self.require(found in (0, KEYS_PER_WRITE), "a part of a write is left", write, *flushes, read)
        if between := [
            each for each in flushes if write.done_ns < each.sent_ns < each.done_ns < read.sent_ns
        ]:
            self.require(not found, "a flush has left keys", write, between[0], read)
            self.evidence["flushed"] += write.is_ok
        elif write.is_ok and write.done_ns < read.sent_ns and not flushes:
            self.require(found, "keys are missing without a flush", write, read)
            self.evidence["kept"] += 1
