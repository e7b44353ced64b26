"""Compares revisioned maps with `PlainMap`. The limits are tiny, so that most replies have several pages, and
most deletions of a span are still being swept when the next commands run.
"""

from operator import itemgetter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from tests.support.plain_revisioned_map import FIELDS, RELATIONS, PlainMap, RefusedError
from tests.support.replies import parse_replies
from tests.support.state_machines import SMALL, Log, Replica

from comity.store.types.revisioned import commands, events, leases, ranges, transactions, versions

NAMES = [b"\0", b"a", b"a\0", b"a\0\0", b"a\0\xff", b"a\1", b"ab", b"b", b"b\xff", b"c", b"\xff", b"\xff\xff"]
VALUES = [b"", b"x", b"y", b"THEN"]
LEASES = [1, 2, -1]
EVERYTHING = (b"\0", b"\0")


@pytest.fixture(autouse=True)
def _tiny_limits(monkeypatch):
    for module in (versions, leases, transactions, commands):
        monkeypatch.setattr(module, "STEP_NAMES", 4)
    monkeypatch.setattr(commands, "SWEEP_NAMES", 4)
    for module in (ranges, events, transactions, commands):
        monkeypatch.setattr(module, "PAGE_ROWS", 3)
    monkeypatch.setattr(ranges, "_PAST_CHUNK", 2)
    monkeypatch.setattr(events, "PAGE_VISITS", 5)
    monkeypatch.setattr(commands, "PAGE_VISITS", 2)
    monkeypatch.setattr(commands, "Budget", lambda size=100: ranges.Budget(size, 4, 6))


def flat(options):
    return [word for name, value in options.items() for word in ([name] if value is None else [name, value])]


def words_of(operation):
    """Return the arguments that follow the name of an operation."""
    if operation[0] == "PUT":
        return [*operation[1:3], *flat(operation[3])]
    if operation[0] != "TXN":
        return [operation[1][0], "TO", operation[1][1], *flat(operation[2])]
    found = [word for span, *rest in operation[1] for word in ("IF", span[0], "TO", span[1], *rest)]
    for keyword, branch in zip(("THEN", "ELSE"), operation[2:], strict=True):
        found.append(keyword)
        for each in branch:
            found += [each[0], *words_of(each), *(["END"] if each[0] == "TXN" else [])]
    return found


class Comparison:
    """Each public method without arguments does something at random to both maps."""

    def __init__(self, random):
        self.random, self.replica, self.plain = random, Replica(Log(), limits=SMALL), PlainMap()
        self.ticked_ms = 0
        assert self.call("OPEN", "cluster", 0, "NEW") == [1, 0, 0]

    def call(self, name, *words):
        words = [
            each if isinstance(each, bytes) else str(each).encode() for each in (f"REV.{name}", "m", *words)
        ]
        (reply,) = parse_replies(self.replica.run(words)[0], error=str)
        if isinstance(reply, str):
            raise RefusedError(reply.split()[0])
        return reply

    def both(self, real, plain):
        """Run both functions, and compare their results or errors. Return the common result."""
        results = []
        for function in (real, plain):
            try:
                results.append(function())
            except RefusedError as error:
                if error.args[0] == "REVDUPLICATE" or (error.args[0] == "REVBUSY" and self.call("INFO")[3]):
                    return None  # Later reads show that nothing has changed.
                results.append(error.args[0])
        assert results[0] == results[1]
        return results[0]

    # -- random arguments

    def _revision(self):
        return self.random.choice([*self.plain.states, self.plain.revision + 1][-12:])

    def _span(self):
        random = self.random
        return random.choice(
            [EVERYTHING, (random.choice(NAMES), random.choice([b"", b"\0", random.choice(NAMES)]))]
        )

    def _options(self, chance, **choices):
        return {name: value for name, value in choices.items() if self.random.random() < chance}

    def _operation(self, kinds, depth=0):
        random, kind = self.random, self.random.choice(kinds)
        if kind == "PUT":
            options = self._options(0.1, KEEPVALUE=None, KEEPLEASE=None) | self._options(0.5, PREV=None)
            if "KEEPLEASE" not in options:
                options |= self._options(0.5, LEASE=random.choice([*self.plain.leases] * 5 + LEASES))
            return (
                kind,
                random.choice(NAMES),
                b"" if "KEEPVALUE" in options else random.choice(VALUES),
                options,
            )
        if kind == "DELETE":
            return kind, self._span(), self._options(0.5, PREV=None)
        if kind == "RANGE":
            bounds = {name: self._revision() for name in ("MINMOD", "MAXMOD", "MINCREATE", "MAXCREATE")}
            options = self._options(0.5, REV=self._revision(), LIMIT=random.randrange(6))
            options |= self._options(0.12, KEYSONLY=None, COUNTONLY=None, DESC=None, BYTES=1, **bounds)
            sortable = [each for each in FIELDS[:5] if each != "VALUE" or "KEYSONLY" not in options]
            return kind, self._span(), options | self._options(0.2, SORTBY=random.choice(sortable))
        inner = ["PUT", "PUT", "DELETE", "RANGE", "RANGE", *(["TXN"] if depth < 2 else [])]
        branches = [[self._operation(inner, depth + 1) for _ in range(random.randrange(4))] for _ in range(2)]
        return kind, [self._comparison() for _ in range(random.randrange(3))], *branches

    def _comparison(self):
        field = self.random.choice(FIELDS[1:])
        operand = self.random.choice(VALUES if field == "VALUE" else [0, 1, self._revision()])
        return self._span(), field, self.random.choice([*RELATIONS]), operand

    # -- pages

    def _whole(self, operation, reply):
        """Read the remaining pages of a reply, as a client does, and return it without cursors."""
        if operation[0] == "TXN":
            chosen = zip(operation[2 if reply[1] else 3], reply[2], strict=True)
            return [*reply[:2], [self._whole(*each) for each in chosen]]
        if operation[0] == "PUT":
            return reply
        options, pages = operation[2] if operation[0] == "RANGE" else {}, [reply]
        while cursor := pages[-1][-2]:
            pages.append(self.call("RANGE", *words_of(("RANGE", operation[1], options)), "CURSOR", cursor))
        rows = [row for page in pages for row in page[-1]]
        if operation[0] == "DELETE":
            return [*reply[:2], rows]
        rows.sort(key=itemgetter(FIELDS.index(options.get("SORTBY", "NAME"))), reverse="DESC" in options)
        kept = rows[: options.get("LIMIT") or None]
        has_more = len(kept) < len(rows) or any(page[2] for page in pages)
        return [reply[0], sum(page[1] for page in pages), has_more, kept]

    def _run(self, operation, meanwhile=lambda: None):
        replies = []

        def real():
            replies.append(self.call(operation[0], *words_of(operation)))

        def plain():
            replies.append(self.plain.run(operation))

        self.both(real, plain)
        if replies:
            meanwhile()
            assert self._whole(operation, replies[0]) == replies[1], operation

    # -- steps

    def put(self):
        for _ in range(self.random.randrange(1, 8)):
            self._run(self._operation(["PUT"]))

    def operation(self):
        meanwhile = self.random.choice([self.put, self.revoke, self.sweep, self.restart])
        self._run(self._operation(["DELETE", "RANGE", "RANGE", "TXN", "TXN"]), meanwhile)

    def fill(self):
        lease = self.random.choice([0, *self.plain.leases])
        self._run(
            ("TXN", [], [("PUT", name, b"x", {"LEASE": lease}) for name in self.random.sample(NAMES, 8)], [])
        )

    def events(self, span=None):
        first = start = max(self._revision(), self.plain.compacted, 1)
        span, found, cursor = span or self._span(), [], b""
        is_split = self.random.random() < 0.5
        while True:
            paging = ["CURSOR", cursor] if is_split else []
            revision, last, cursor, page = self.call(
                "EVENTS", start, "NAME", span[0], "TO", span[1], "PREV", *paging
            )
            found += page
            assert all(each[3] <= last + bool(cursor) for each in page)
            if last < start and not cursor:
                break
            start = last + 1
            self.sweep()
        assert revision == self.plain.revision
        assert last == revision or self.call("INFO")[3]
        assert found == self.plain.changes(first, last, span)

    def compact(self):
        revision = self._revision()
        self.both(lambda: self.call("COMPACT", revision) and None, lambda: self.plain.compact(revision))

    def jump(self):
        if self.random.random() < 0.2:
            (revision,) = self.call("JUMP")
            assert revision > self.plain.revision + 1
            self.plain.jump(revision)

    def grant(self):
        lease, plain = self.random.choice(LEASES), self.plain
        if lease in plain.leases:
            assert self.call("RENEW", lease) == [plain.revision, plain.leases[lease][0]]
            plain.leases[lease] = plain.leases[lease][0], plain.clock_ms
        else:
            self.ticked_ms = self.ticked_ms if plain.leases else self.replica.log.now_ms
            plain.leases[lease] = self.random.choice([1, 2]), plain.clock_ms
            assert self.call("GRANT", plain.leases[lease][0], "ID", lease)[1] == lease

    def revoke(self):
        lease = self.random.choice(LEASES)
        self.both(lambda: self.call("REVOKE", lease) and None, lambda: self.plain.revoke(lease))

    def _leases(self):
        pages = [self.call("LEASES")]
        while pages[-1][1]:
            pages.append(self.call("LEASES", "CURSOR", pages[-1][1]))
        return [lease for page in pages for lease in page[2]]

    def _is_due(self, lease):
        ttl, start_ms = self.plain.leases[lease]
        return start_ms + 1000 * ttl + leases.MAX_STEP_MS <= self.plain.clock_ms

    def sweep(self, *options):
        """Tick. A tick ends only some of the due leases: with these limits, at most one."""
        revision, clock_ms, count, has_work = self.call("TICK", *options)
        for lease in self.plain.leases.keys() - set(self._leases()):
            assert self._is_due(lease)
            self.plain.revoke(lease)
        assert [revision, clock_ms, count] == [
            self.plain.revision,
            self.plain.clock_ms,
            len(self.plain.leases),
        ]
        assert has_work or not any(map(self._is_due, self.plain.leases))
        return has_work

    def tick(self):
        plain, log = self.plain, self.replica.log
        elapsed_ms, read_ms = self.random.choice([300, 500, 500, 900, 900, 2500]), plain.clock_ms
        log.now_ms += elapsed_ms
        if plain.leases:
            plain.clock_ms += min(elapsed_ms, leases.MAX_STEP_MS)
            if log.now_ms - self.ticked_ms > leases.OUTAGE_MS:
                plain.restart_leases()
            self.ticked_ms = log.now_ms
        self.sweep("AFTER", read_ms, elapsed_ms)

    def lease(self):
        lease = self.random.choice(LEASES)
        pages = [self.call("LEASE", lease, "NAMES")]
        while pages[-1][3]:
            pages.append(self.call("LEASE", lease, "NAMES", "CURSOR", pages[-1][3]))
        assert [name for page in pages for name in page[4]] == self.plain.names_of(lease)
        ttl, start_ms = self.plain.leases.get(lease, (0, 0))
        left = max(0, (start_ms + 1000 * ttl - self.plain.clock_ms - 1) // 1000) if ttl else -1
        assert pages[0][1:3] == [left, ttl]

    def flush(self):
        self.replica.flush()
        self.replica.sync()

    def restart(self):
        if self.random.random() < 0.3:
            self.flush()
            self.call("INFO")
            self.replica.crash()
            self.replica.catch_up()

    def finish(self):
        """Check that sweeping ends, and that a compaction leaves only what can still be read."""
        while self.sweep():
            pass
        self.events(EVERYTHING)
        self._run(("RANGE", EVERYTHING, {}))
        self.plain.jump(self.call("JUMP")[0])
        while self.sweep():
            pass
        rows, count = self.plain.state.values(), len(self.plain.leases)
        value = self.replica.machine.context.cell(b"m")[0]
        assert self.call("INFO")[6] == value.exact_content_bytes()  # The quota rests on it.
        sizes = [len(tree) for tree in value.trees]
        assert sizes == [len(rows), len(rows), 0, count, sum(row[5] != 0 for row in rows), count]


STEPS = [
    *["operation"] * 5,
    *["put", "fill", "events", "grant", "tick"] * 2,
    *["compact", "jump", "revoke", "lease", "sweep", "flush", "restart"],
]


@pytest.mark.slow
@settings(max_examples=50, deadline=None, suppress_health_check=list(HealthCheck))
@given(random=st.randoms(use_true_random=True), steps=st.lists(st.sampled_from(STEPS), max_size=20))
def test_map_gives_the_replies_of_the_plain_map(random, steps):
    comparison = Comparison(random)
    for step in [*random.choices(STEPS, k=50), *steps]:
        getattr(comparison, step)()
    comparison.finish()
