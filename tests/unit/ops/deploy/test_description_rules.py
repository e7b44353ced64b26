"""How copies of the description merge, and how it records settings."""

import random
import tomllib
from types import SimpleNamespace

import pytest

from comity.ops.deploy import own_settings
from comity.ops.deploy.adoption import public_url
from comity.ops.deploy.description import Backup, Description, decode, encode, merge
from comity.server.pki_dir import IssuedCertificate


def lasting_facts(copy):
    serials = {each.serial for each in copy.certificates}
    return {*copy.backups, *serials, *(each for each in copy.certificates if each.revoked)}


@pytest.mark.parametrize("seed", range(5))
def test_merge_has_one_result_and_forgets_no_certificate_revocation_or_backup(seed):
    rng, copies = random.Random(seed), [Description().changed()]
    for number in range(40):
        base, other = rng.choices(copies[-6:], k=2)
        issued = IssuedCertificate("node", str(number), str(number), 0)
        one = rng.choice(
            [
                base.with_backup(Backup(f"s3://bucket/{number}")),
                base.changed(certificates=(*base.certificates, issued)),
                base.changed(certificates=tuple(each._replace(revoked=True) for each in base.certificates)),
                base.changed(cluster_id=str(number), founded_s=number + 1),
            ]
        )
        merged = merge(one, other)
        assert merge(one, base) == one
        assert merged == merge(other, one) == merge(merged, other) == decode(encode(merged)).changed()
        assert lasting_facts(merged) == lasting_facts(one) | lasting_facts(other)
        assert merged.founded_s == max(one.founded_s, other.founded_s)
        copies += [one, merged]


def test_settings_come_back_whole_and_their_record_has_no_secret():
    ours, theirs = (SimpleNamespace(authority=SimpleNamespace(key=key)) for key in (b"ours", b"theirs"))
    text = """
        encryption_key = 'command:vault read -token="hunter2" \\\\'
        admin_hosts = ["a", "ü"]  # hunter2
        stop_timeout_s = 1.5
        insecure = false
        [keyspace."a.b"]
        engine = "postgresql://shop:hunter2@db/shop"
    """
    recorded = own_settings.record(ours, f'node = 3\njoin_token = "hunter2"\npeer = "x"{text}', {"peer": "x"})
    assert "hunter2" not in f"{recorded}{public_url('s3://key:hunter2@bucket/prefix')}"
    assert tomllib.loads(own_settings.to_toml(own_settings.reveal(ours, recorded))) == tomllib.loads(text)
    assert own_settings.reveal(theirs, recorded) == {"stop_timeout_s": 1.5, "insecure": False}
