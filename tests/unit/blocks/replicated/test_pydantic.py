"""What pydantic parses can be replicated."""

import collections
import datetime
import decimal
import fractions
import pathlib
import re
import zoneinfo

import pytest
from tests.unit.blocks.replicated.reopening import copies, every_proxy

pytestmark = pytest.mark.slow
SCHEMES = {
    **dict.fromkeys(["AnyUrl", "AnyHttpUrl", "HttpUrl"], "https"),
    **dict.fromkeys(["AnyWebsocketUrl", "WebsocketUrl"], "ws"),
    **{f"{each}Dsn": each.lower() for each in ("Amqp", "ClickHouse", "Kafka", "MariaDB", "MySQL")},
    **{f"{each}Dsn": each.lower() for each in ("Nats", "Postgres", "Redis", "Snowflake")},
    "CockroachDsn": "cockroachdb",
    "MongoDsn": "mongodb",
    "FtpUrl": "ftp",
}


@pytest.fixture
def pydantic():
    return pytest.importorskip("pydantic")


def inputs(pydantic):
    for name, scheme in SCHEMES.items():
        for rest in ("example.com", "me:p%40ss@bücher.example:99/a b?c=d#e"):
            yield getattr(pydantic, name), f"{scheme}://{rest}"
    yield from {
        pydantic.PostgresDsn: "postgres://a:1,b:2/db",
        pydantic.FileUrl: "file:///a",
        pydantic.AwareDatetime: "2030-01-01T12:00:00-03:30",
        datetime.datetime: 1_700_000_000,
        datetime.time: "12:00Z",
        datetime.timedelta: "P3D",
        zoneinfo.ZoneInfo: "UTC",
        pydantic.IPvAnyAddress: "fe80::1%eth0",
        pydantic.IPvAnyInterface: "192.0.2.1/24",
        pydantic.IPvAnyNetwork: "2001:db8::/32",
        pathlib.Path: "a/b",
        re.Pattern: "a+",
        fractions.Fraction: "1/3",
        decimal.Decimal: "1.10",
        complex: "1+2j",
        pydantic.UUID4: "12345678-1234-4234-8234-123456789012",
        pydantic.SecretStr: "a",
        pydantic.SecretBytes: "a",
        pydantic.Secret[list[int]]: [1],
        pydantic.ByteSize: "1KiB",
        pydantic.PaymentCardNumber: "4242424242424242",
        pydantic.Base64Bytes: "YQ==",
        pydantic.Json: '{"a": [1]}',
        set[pydantic.HttpUrl]: ["http://a.example", "http://b.example"],
        collections.defaultdict[str, list[int]]: {"a": [1]},
        collections.defaultdict[str, frozenset[int]]: {"a": [1]},
    }.items()


@pytest.mark.filterwarnings("ignore:.*PaymentCardNumber")
@pytest.mark.parametrize("format_", [pytest.param(1, marks=pytest.mark.soak), 2])
def test_parsed_values_reach_every_copy(pydantic, format_):
    values = [pydantic.TypeAdapter(kind).validate_python(given) for kind, given in inputs(pydantic)]
    bare = pydantic.TypeAdapter(pydantic.AnyUrl, config={"url_preserve_empty_path": True})
    model = pydantic.create_model("Hook", url=pydantic.HttpUrl, at=datetime.datetime)
    values += [bare.validate_python("http://a.example"), pydantic.NameEmail("A", "a@example.com")]
    values.append(model(url="http://a.example", at="2030-01-01T00:00Z"))
    with copies(list, types=[model], format=format_) as start:
        copy = start()
        copy.proxy.extend(values)
        for proxy in every_proxy(start, copy):
            assert proxy[-3] == values[-3]
            for found, value in zip(proxy, values, strict=True):
                assert (found.__class__, found) == (type(value), value)


def test_new_field_of_a_model_gets_its_default(pydantic):
    old = pydantic.create_model("Order", item=str)
    new = pydantic.create_model("Order", item=str, count=(int, 1), tags=(list, []))
    with copies(list) as start:
        before, after = start(types=[old]), start(types=[new])
        before.proxy.append(old(item="a"))
        after.proxy.append(new(item="b"))
        before.snapshot()
        assert before.proxy == [old(item="a"), old(item="b")]
        assert after.proxy == start(types=[new]).proxy == [new(item="a"), new(item="b")]
