"""KEYS and DBSIZE show the keys of one instant, and SCAN shows at least those that never change.

Clients rename a few keys from shard to shard, so each has exactly one name, and the database a fixed size.
"""

from itertools import count
from typing import ClassVar

from tests.simulation.one_server.clients import FORMS, Call, Judge, spread

FIXED = spread("listed:fixed", 9)
RINGS = [spread(f"listed:ring{number}", 4) for number in range(2)]
PATTERN = "*listed:*"


class Listings(Judge):
    name = "listings"
    NEEDS: ClassVar = {"rename": 10, "KEYS": 4, "DBSIZE": 3, "SCAN": 2, **dict.fromkeys(FORMS, 2)}
    ERRORS = ("ERR no such key",)

    size = 0
    """The number of keys that all judges of the stage have stored."""

    def setup(self):
        return [f"SET {key} 1" for key in (*FIXED, *(ring[0] for ring in RINGS))]

    def clients(self):
        return (*map(self._renamer, RINGS), *map(self._lister, self.nodes))

    def _renamer(self, ring):
        connection = self.connect(self.stream.pick(self.nodes))
        for turn in count():
            if self.is_ending:
                return
            if turn % 2:
                yield self.beat()
            call = Call([f"RENAME {ring[turn % 4]} {ring[(turn + 1) % 4]}"])
            yield connection, call
            self.evidence["rename"] += call.is_ok

    def _lister(self, node):
        connection = self.connect(node)
        while not self.is_ending:
            yield self.beat(20_000)
            name = self.stream.pick(("KEYS", "KEYS", "DBSIZE", "SCAN"))
            form = self.stream.pick(("plain", *FORMS))
            if name == "SCAN":
                yield from self._scan(connection, form)
                continue
            yield connection, (call := Call([f"KEYS {PATTERN}" if name == "KEYS" else name], form))
            if not call.is_ok:
                continue
            (found,) = call.replies
            if name == "DBSIZE":
                self.require(found == self.size, f"the database always has {self.size} keys", call)
            else:
                self._require_fixed(found, call)
                names = [sum(map(found.count, ring)) for ring in RINGS]
                is_exact = names == [1] * len(RINGS) and len(found) == len(FIXED) + len(RINGS)
                self.require(is_exact, "each key has exactly one name", call)
            self.evidence.update((name, form))

    def _scan(self, connection, form):
        cursor, found, calls = "0", [], []
        page = self.stream.pick((12, 1000))
        while cursor != "0" or not calls:
            calls.append(call := Call([f"SCAN {cursor} MATCH {PATTERN} COUNT {page}"], form))
            yield connection, call
            if not call.is_ok:
                return
            cursor, keys = call.replies[0]
            found += keys
        self._require_fixed(found, *calls)
        self.evidence.update(("SCAN", form))

    def _require_fixed(self, found, *calls):
        others = set(found).difference(*RINGS)
        self.require(others == set(FIXED), f"a listing is wrong about {sorted(others ^ set(FIXED))}", *calls)
