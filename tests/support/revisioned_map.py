"""A revisioned map on one replica."""

from tests.support.replies import parse_replies
from tests.support.state_machines import Log, Replica

from comity.store.types.revisioned.versions import GRACE_MS, SHARED_GRACE_MS, STEP_NAMES, RevisionedMap

MANY = 2 * STEP_NAMES + 500


class Map:
    """Runs commands, without their prefix and key, on the map `m`. An error is returned as text."""

    def __init__(self):
        self.log = Log()
        self.replica = Replica(self.log)
        assert self("OPEN cluster 0 NEW") == [1, 0, 0]

    def __call__(self, text, *more):
        name, *rest = [b"" if word == b'""' else word for word in text.encode().split()]
        return self.run(b"REV." + name, b"m", *rest, *more)

    def run(self, *words):
        return parse_replies(self.replica.run(list(words))[0], error=str)[0]

    def fill(self, count, *options, prefix=b"n", value=b"v"):
        self.replica.run(
            *[[b"REV.PUT", b"m", b"%b%05d" % (prefix, at), value, *options] for at in range(count)]
        )
        return self("INFO")[0]

    def pages(self, text):
        found = [self(text)]
        while found[-1][3]:
            found.append(self(text, b"CURSOR", found[-1][3]))
        return found

    def sweep(self):
        """Tick until nothing is left to do, and return the number of ticks."""
        count = 1
        while self("TICK")[3]:
            count += 1
        return count

    def sweep_after_grace(self):
        self.log.now_ms += GRACE_MS + SHARED_GRACE_MS
        return self.sweep()

    def stored(self):
        context = self.replica.machine.context
        return RevisionedMap(context, context.cell(b"m")[0])

    def tick(self, elapsed_ms):
        self.log.now_ms += elapsed_ms
        return self(f"TICK AFTER {self('INFO')[1]} {elapsed_ms}")
