"""A slow and obviously right revisioned map, which keeps a whole dictionary for every revision.

It has no pages and no sweeping. A span is (name, end) as in etcd, and a row is a list as in replies.
"""

import operator

FIELDS = ["NAME", "VALUE", "CREATE", "MOD", "VERSION", "LEASE"]
RELATIONS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}


class RefusedError(Exception):
    """Its argument is the code of an error reply."""


def covers(span, name):
    start, end = span
    return name == start if not end else start <= name and (end == b"\0" or name < end)


def select(state, span):
    return [state[name] for name in sorted(state) if covers(span, name)]


class PlainMap:
    def __init__(self):
        self.revision, self.compacted = 1, 0
        self.states, self.events = {1: {}}, {}
        self.leases = {}
        """The TTL of each lease, and the reading of the clock at which it last began."""
        self.clock_ms = 0

    @property
    def state(self):
        return self.states[self.revision]

    def check(self, revision):
        if revision > self.revision:
            raise RefusedError("REVFUTURE")
        if revision < self.compacted:
            raise RefusedError("REVCOMPACTED")

    def run(self, operation):
        """Run ("PUT", name, value, options), ("DELETE", span, options), ("RANGE", span, options) or
        ("TXN", comparisons, then, otherwise), and return the reply without cursors.
        """
        state, events = dict(self.state), []
        if operation[0] == "TXN":
            self._check_puts(*operation[1:])
        reply = getattr(self, f"_{operation[0].lower()}")(state, events, *operation[1:])
        self._commit(state, events)
        return reply

    def _check_puts(self, comparisons, then, otherwise):
        """A transaction reports a put's error before a range's, and a missing name before a missing lease."""
        for kind, *rest in then if all(self._holds(*each) for each in comparisons) else otherwise:
            if kind == "TXN":
                self._check_puts(*rest)
            elif kind == "PUT":
                if rest[2].keys() & {"KEEPVALUE", "KEEPLEASE"} and rest[0] not in self.state:
                    raise RefusedError("REVNOTFOUND")
                self._put(dict(self.state), [], *rest)

    def _commit(self, state, events):
        if events:
            self.revision += 1
            self.states[self.revision], self.events[self.revision] = state, events

    def _put(self, state, events, name, value, options):
        lease, old, revision = options.get("LEASE", 0), state.get(name), self.revision + 1
        if lease and lease not in self.leases:
            raise RefusedError("REVNOLEASE")
        if ("KEEPVALUE" in options or "KEEPLEASE" in options) and name not in self.state:
            raise RefusedError("REVNOTFOUND")
        value = (old or self.state[name])[1] if "KEEPVALUE" in options else value
        lease = (old or self.state[name])[5] if "KEEPLEASE" in options else lease
        state[name] = [name, value, old[2] if old else revision, revision, old[4] + 1 if old else 1, lease]
        events.append((state[name], old))
        return [revision, old] if old and "PREV" in options else [revision]

    def _remove(self, state, events, rows):
        for name, *_ in rows:
            del state[name]
            events.append(([name, b"", 0, self.revision + 1, 0, 0], self.state.get(name)))

    def _delete(self, state, events, span, options):
        rows = select(state, span)
        self._remove(state, events, rows)
        return [self.revision + bool(events), len(rows), rows if "PREV" in options else []]

    def _range(self, state, events, span, options):
        if revision := options.get("REV"):
            self.check(revision)
            state = self.states[revision]
        rows = select(state, span)
        count = len(rows)
        for name, field in (("MOD", 3), ("CREATE", 2)):
            low, high = options.get(f"MIN{name}", 0), options.get(f"MAX{name}") or float("inf")
            rows = [row for row in rows if low <= row[field] <= high and "COUNTONLY" not in options]
        rows.sort(
            key=operator.itemgetter(FIELDS.index(options.get("SORTBY", "NAME"))), reverse="DESC" in options
        )
        kept = [[row[0], b"" if "KEYSONLY" in options else row[1], *row[2:]] for row in rows]
        kept = kept[: options.get("LIMIT") or None]
        return [self.revision + bool(events), count, int(len(kept) < len(rows)), kept]

    def _txn(self, state, events, comparisons, then, otherwise):
        holds = all(self._holds(*each) for each in comparisons)
        replies = [
            getattr(self, f"_{name.lower()}")(state, events, *rest)
            for name, *rest in (then if holds else otherwise)
        ]
        return [self.revision + bool(events), int(holds), replies]

    def _holds(self, span, field, relation, operand):
        rows = select(self.state, span) or ([] if field == "VALUE" else [[0] * 6])
        return bool(rows) and all(RELATIONS[relation](row[FIELDS.index(field)], operand) for row in rows)

    def changes(self, start, last, span):
        """Return the events of the revisions from `start` to `last`, with the previous rows."""
        return [
            [*row, old] if old and revision > self.compacted else row
            for revision in sorted(self.events)
            for row, old in self.events[revision]
            if start <= revision <= last and covers(span, row[0])
        ]

    def compact(self, revision):
        self.check(revision)
        if revision == self.compacted:
            raise RefusedError("REVCOMPACTED")
        self.compacted = revision

    def jump(self, revision):
        self.states[revision] = self.state
        self.revision = self.compacted = revision
        self.restart_leases()

    def restart_leases(self):
        self.leases = {lease: (ttl, self.clock_ms) for lease, (ttl, _) in self.leases.items()}

    def names_of(self, lease):
        return [name for name in sorted(self.state) if self.state[name][5] == lease]

    def revoke(self, lease):
        if self.leases.pop(lease, None) is None:
            raise RefusedError("REVNOLEASE")
        state, events = dict(self.state), []
        self._remove(state, events, [state[name] for name in self.names_of(lease)])
        self._commit(state, events)
