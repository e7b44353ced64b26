"""The operator's URL reaches the driver whole, and no part of its password gets anywhere else."""

from itertools import product
from urllib.parse import quote

import pytest

from comity.server.backend_url import public_url

pytestmark = pytest.mark.slow

PASSWORDS = [f"hunter{a}hunter{b}hunter" for a, b in product(["", *"@/:?#&=%[], \né"], repeat=2)]
FORMS = [
    "postgres://app:{}@db:5432/shop?sslmode=require",
    "postgres://app:{}@[::1]:5432,db",
    "postgres://app@db:5432/shop?password={}&sslmode=require",
    "postgres://db:5432?password={}",
    "postgres://db?password={}",
]


@pytest.fixture
def parse_url():
    pytest.importorskip("psycopg")
    from comity.server.external._postgresql_url import parse_url

    return parse_url


@pytest.mark.parametrize(
    ("url", "public"),
    [
        (
            "postgres://app%40db:" + "x" * 3000 + "@db:5432/shop?sslkey=/key",
            "postgres://app%40db@db:5432/shop",
        ),
        ("postgresql://?host=/run/postgresql", "postgresql:///"),
        ("postgresql://db/shop?user=app@db", "postgresql://db/shop"),
        ("etcds://app:hunter@[fe80::a]:2379,two/prefix", "etcds://app@[fe80::a]:2379,two/prefix"),
    ],
    ids=range(4),
)
def test_public_url_lacks_only_password_and_parameters(url, public):
    assert public_url(url) == public


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_password_works_if_encoded_and_is_never_shown(parse_url, form):
    for password in PASSWORDS:
        encoded = form.format(quote(password, safe=""))
        assert parse_url(encoded, trusted=True)["password"] == password
        shown, raw = [public_url(encoded)], form.format(password)
        try:
            shown.append(public_url(raw))
            shown.append(parse_url(raw, trusted=True) | {"password": ""})
        except ValueError as error:
            shown.append(error)
        assert "hunter" not in str(shown), raw


@pytest.mark.slow
@pytest.mark.parametrize("parameter", ["password=x", "sslrootcert=/ca", "passfile=/x", "pgbouncer=true"])
def test_only_the_operator_may_use_all_parameters(parse_url, parameter):
    url = f"postgres://db/shop?{parameter}&sslmode=verify-full"
    assert parse_url(url, trusted=True)["sslmode"] == "verify-full"
    with pytest.raises(ValueError, match="parameter"):
        parse_url(url, trusted=False)


@pytest.mark.slow
@pytest.mark.parametrize("parameter", ["ssl_mode=require", "target_session_attrs=standby"])
def test_unusable_parameter_is_named(parse_url, parameter):
    with pytest.raises(ValueError, match=parameter.partition("=")[0]):
        parse_url(f"postgres://app:hunter@db/shop?{parameter}", trusted=True)
