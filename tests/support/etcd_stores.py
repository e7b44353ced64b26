"""An etcd store in an in-memory cluster, made as a front makes it."""

from tests.support.memory_client import OK, Client

NAME, VALUE = "planted-name", "planted-value"
KEY = "etcd:map"
JOBS = "~* &* +@all -@admin"
"""The rules of an ordinary application."""


def create_store(admin: Client, *, is_reserved: bool = True) -> None:
    assert admin("KEYSPACE CREATE etcd SHARDS 1 SPAREDFROM all", 10_000) == OK
    if is_reserved:
        assert admin("KEYSPACE RESERVE etcd") == OK
    assert admin(f"REV.OPEN {KEY} cluster 0 NEW")[0] == 1
    assert admin(f"REV.GRANT {KEY} 600 ID 7")[1] == 7
    assert admin(f"REV.PUT {KEY} {NAME} {VALUE} LEASE 7") == [2]


def contents(admin: Client) -> list:
    """Return the store's revision, names, history and leases."""
    return admin.pipeline(["REV.RANGE", KEY, "", "PREFIX"], f"REV.EVENTS {KEY} 1", f"REV.LEASES {KEY}")


def logged_in(admin: Client, name: str, rules: str, node: int = 1) -> Client:
    assert admin(f"ACL SETUSER {name} reset on >pw {rules}", 10_000) == OK
    client = Client(admin.cluster, node)
    assert client(f"AUTH {name} pw") == OK
    return client
