"""Participants and a store in memory, for tests of two-phase commit."""

from lupa.lua51 import LuaRuntime


class Ledger:
    """A participant that records what it was told."""

    def __init__(self):
        self.prepared, self.committed, self.aborted = [], [], []

    def prepare(self, transaction_id):
        if transaction_id in self.aborted:
            return False
        self.prepared.append(transaction_id)
        return True

    def commit(self, transaction_id):
        self._finish(transaction_id, self.committed)

    def abort(self, transaction_id):
        self._finish(transaction_id, self.aborted)

    def in_doubt(self):
        return list(self.prepared)

    def _finish(self, transaction_id, outcomes):
        if transaction_id in self.prepared:
            self.prepared.remove(transaction_id)
        outcomes.append(transaction_id)


def failing(error=OSError):
    """Return a replacement for a method, which raises `error`."""

    def fail(*_):
        raise error

    return fail


class HashStore:
    """One hash, on which the real scripts of a `ClusterDecisionLog` run far faster than on a node."""

    lua = LuaRuntime()

    def __init__(self):
        self.fields = {}

    def execute(self, name, *words):
        fields, words = self.fields, [str(word) for word in words]
        match name:
            case "EVAL":
                script = self.lua.eval(f"function(redis, KEYS, ARGV) {words[0]} end")
                tables = {"call": self._call}, words[2:3], words[3:]
                reply = script(*map(self.lua.table_from, tables))
                return reply if isinstance(reply, str | int | None) else list(reply.values())
            case "KEYSPACE" if words[0] == "EXPLAIN":
                return '{"loss": {"possible": false}, "commands": {"possible": ["EVAL"]}}'
            case "KEYSPACE":
                return [["default", "raft", "linearizable"]]
            case "CLIENT":
                return "id=1 db=0"
            case "CONFIG":
                return ["maxmemory-policy", "noeviction"]
            case "EXISTS":
                return int(bool(fields))
            case "HSET":
                return fields.update(zip(words[1::2], words[2::2], strict=True))
            case "HINCRBY":
                return fields.update({words[1]: str(int(fields[words[1]]) + int(words[2]))})
            case "HDEL":
                return fields.pop(words[1], None)
            case "HGET":
                return fields.get(words[1])
            case "HMGET":
                return [fields[each] for each in words[1:]]
            case "HGETALL":
                return [word for pair in fields.items() for word in pair]
        raise AssertionError(name)

    def _call(self, *command):
        reply = self.execute(*command)
        return self.lua.table_from(reply) if isinstance(reply, list) else reply
