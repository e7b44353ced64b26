"""A map, a link and a stream in memory. Every call takes a seeded number of turns of the event loop."""

import asyncio

from aetcd.rpc import rpc_pb2 as pb

from comity.etcd import errors
from comity.etcd.wire.calls import Caller, CallError, Code


async def turns(count):
    for _ in range(count):
        await asyncio.sleep(0)


async def until(condition, what=""):
    for _ in range(50_000):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError(f"never happened: {what}")


def covers(start, end, key):
    return key == start if not end else start <= key and (end == b"\0" or key < end)


def covers_any(bounds, key):
    return sum(bound <= key for bound in bounds) % 2


class Map:
    """The link and the access checks of a front, on a list of all changes."""

    key = b"map"

    def __init__(self, rng, page_rows=1000, is_old=False):
        self.rng, self.page_rows = rng, page_rows
        self.is_old = is_old
        """Whether it is in format 17, which knows neither BOUNDS nor COMPACTED."""
        self.revision, self.compacted = 1, 0
        self.freed = 0
        """The revision of the last compaction whose grace has ended."""
        self.rows, self.current = [], {}
        self.has_leader, self.failure_rate = True, 0.0
        self.note_cut_off = lambda: False
        self.denied = {}
        self.unsynced_reads = self.visits = 0
        self.unswept = None
        """The revision whose events cannot be read yet."""

    def write(self, values):
        """Make one revision. A value of None deletes."""
        self.revision += 1
        for key, value in values.items():
            old = self.current.pop(key, None)
            row = [key, b"", 0, self.revision, 0, 0]
            if value is not None:
                row = [
                    key,
                    value,
                    old[2] if old else self.revision,
                    self.revision,
                    old[4] + 1 if old else 1,
                    7,
                ]
                self.current[key] = row
            self.rows.append([*row, old] if old else row)

    def compact(self, revision):
        self.compacted = max(self.compacted, revision)
        if self.is_old:
            self.freed = self.compacted

    def jump(self):
        self.revision = self.compacted = self.freed = self.revision + 1000

    def header(self, revision):
        """Also record the state of compaction for the judge of the response, in two spare fields."""
        return pb.ResponseHeader(revision=revision, cluster_id=self.compacted, member_id=self.freed)

    async def _travel(self):
        await turns(self.rng.choice((1, 1, 2, 15)))
        if not self.has_leader or self.rng.random() < self.failure_rate:
            raise errors.no_leader()

    async def _answer(self, reply):
        await self._travel()
        return reply

    async def current_revision(self):
        await self._travel()
        return await self._answer(self.revision)

    async def require_commands(self, caller, needed):
        await self._travel()
        if caller.token in self.denied:
            raise self.denied[caller.token]()

    async def read(self, command, key):
        assert command == b"REV.INFO"
        await self._travel()
        return await self._answer([self.revision, 0, 0, 0, self.compacted])

    async def read_alone(self, command, key, first, *options):
        await self._travel()
        if options[0] == b"NAME":
            bounds = [options[1]] if options[3] == b"\0" else [options[1], options[3]]
        elif self.is_old:
            raise CallError(Code.UNKNOWN, "comity: syntax error")
        else:
            bounds = list(options[2 : 2 + options[1]])
            assert bounds == sorted(set(bounds))
        self.unsynced_reads += bounds != [b"\0"]
        for _ in range(40 if b"BLOCK" in options else 0):
            await turns(first > self.revision)
        if first < (oldest := self.freed if b"COMPACTED" in options else self.compacted):
            raise errors.CompactedError(oldest)
        held = [row[3] - 1 for row in self.rows if row[3] == self.unswept and covers_any(bounds, row[0])]
        complete = held[0] if held else self.revision
        if first > complete and b"BLOCK" in options:
            return None
        if first > complete:
            return await self._answer([self.revision, complete, b"", []])
        skipped = int(options[-1] or 0)
        rest = [row for row in self.rows if first <= row[3] <= complete]
        page, later = rest[skipped : skipped + self.page_rows], rest[skipped + self.page_rows :]
        last = later[0][3] - 1 if later else complete
        done = sum(row[3] == last + 1 for row in rest[: skipped + self.page_rows])
        self.visits += len(page)
        rows = [row for row in page if covers_any(bounds, row[0])]
        rows = [row if b"PREV" in options and row[3] > oldest else row[:6] for row in rows]
        return await self._answer([self.revision, last, b"%d" % done if done else b"", rows])


class Stream:
    """A client's stream, on which `watches` runs."""

    def __init__(self, watches, **caller):
        self.caller = Caller(**caller)
        self.responses = []
        self.reading = asyncio.Event()
        self.reading.set()
        self._requests = asyncio.Queue()
        self.task = asyncio.create_task(watches.watch(self))

    def ask(self, **request):
        self._requests.put_nowait(pb.WatchRequest(**request))

    def half_close(self):
        self._requests.put_nowait(None)

    async def create(self, **request):
        count = len(self.responses)
        self.ask(create_request=request)
        await until(lambda: any(each.created for each in self.responses[count:]), "a created response")
        return next(each for each in self.responses[count:] if each.created)

    def events(self):
        return [event for response in self.responses for event in response.events]

    async def __aiter__(self):
        while request := await self._requests.get():
            yield request

    def send(self, reply):
        self.responses.append(pb.WatchResponse.FromString(reply) if isinstance(reply, bytes) else reply)

    async def drain(self):
        await self.reading.wait()
