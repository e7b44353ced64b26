"""A search or an aggregation reads one instant.

Transactions move money between accounts, and the one `marked` tag from account to account.
"""

from typing import ClassVar

from tests.simulation.one_server.clients import FORMS, PREFIXES, Call, Judge, spread

ACCOUNTS = spread("account", 6)
BALANCE = 100
TOTAL = BALANCE * len(ACCOUNTS)


def _fields(row):
    return dict(zip(row[::2], row[1::2], strict=True))


def _balances(rows):
    return len(rows), sum(int(_fields(row)["balance"]) for row in rows)


QUERIES = {
    "FT.AGGREGATE bank * GROUPBY 0 REDUCE SUM 1 @balance AS balance": (
        lambda r: _balances(r[1:]),
        (1, TOTAL),
    ),
    "FT.AGGREGATE bank * LOAD 1 @balance": (lambda r: _balances(r[1:]), (len(ACCOUNTS), TOTAL)),
    "FT.SEARCH bank * RETURN 1 balance": (lambda r: _balances(r[2::2]), (len(ACCOUNTS), TOTAL)),
    "FT.SEARCH bank * SORTBY balance": (lambda r: _balances(r[2::2]), (len(ACCOUNTS), TOTAL)),
    "FT.SEARCH bank @state:{marked} RETURN 1 state": (lambda r: (r[0], r[2::2]), (1, [["state", "marked"]])),
}
"""Each query, with a summary of its reply, and the summary that every instant has."""


class Searches(Judge):
    name = "searches"
    NEEDS: ClassVar = {"transfer": 10, "FT.AGGREGATE": 5, "FT.SEARCH": 5}

    def setup(self):
        prefixes = " ".join(f"{prefix}account:" for prefix in PREFIXES)
        yield f"FT.CREATE bank PREFIX {len(PREFIXES)} {prefixes} SCHEMA balance NUMERIC SORTABLE state TAG"
        for key in ACCOUNTS:
            yield f"HSET {key} balance {BALANCE} state {'marked' if key == ACCOUNTS[0] else 'plain'}"

    def clients(self):
        return (self._teller(), self._teller(), *map(self._reader, self.nodes))

    def _teller(self):
        connection = self.connect(self.stream.pick(self.nodes))
        while not self.is_ending:
            yield self.beat()
            keys, amount = self.stream.shuffled(ACCOUNTS), self.stream.between(1, 9)
            commands = [f"HINCRBY {keys[0]} balance {-amount}", f"HINCRBY {keys[1]} balance {amount}"]
            if self.stream.chance(0.4):
                commands += [f"HSET {key} state {'marked' if key == keys[0] else 'plain'}" for key in keys]
            yield connection, (call := Call(commands, self.stream.pick(FORMS[1:]), keys[:2]))
            self.evidence["transfer"] += call.is_ok

    def _reader(self, node):
        connection = self.connect(node)
        while not self.is_ending:
            yield self.beat(15_000)
            query, (summary, expected) = self.stream.pick([*QUERIES.items()])
            yield connection, (call := Call([query]))
            if call.is_ok:
                found = summary(call.replies[0])
                self.require(found == expected, f"every instant has {expected}, and not {found}", call)
                self.evidence[query.split()[0]] += 1
