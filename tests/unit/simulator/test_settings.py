import msgspec
import pytest

from comity.keyspaces.feeds import SWITCH
from comity.simulator.campaign import Plan
from comity.simulator.generate import case_of
from comity.simulator.settings import Case, decode_case, encode_case


@pytest.mark.parametrize("seed", range(12))
def test_case_round_trips_through_encoding(seed: int) -> None:
    case = case_of(seed)
    assert decode_case(encode_case(case)) == case


@pytest.mark.slow
def test_some_default_seeds_have_each_optional_feature() -> None:
    plan = Plan(duration_ms=1000)
    storage = ("scrub_ms=1500", "hung-disk", "bad-block", "lost-table")
    for make, features in (
        (plan.case, (*storage, "wrong-value", "waiting_clients=True")),
        (Plan(duration_ms=1000, only="generated").case, (*storage, SWITCH, "CreateIndex")),
    ):
        texts = [repr(make(seed)) for seed in range(60)]
        for feature in features:
            assert 0 < sum(feature in text for text in texts) < 30, feature


def test_each_seed_generates_one_distinct_case() -> None:
    assert case_of(5) == case_of(5)
    assert len({encode_case(case_of(seed, duration_ms=1000)) for seed in range(20)}) == 20


def test_unknown_format_and_invalid_case_files_are_rejected() -> None:
    case = msgspec.structs.replace(Case(seed=1), format=99)
    with pytest.raises(msgspec.ValidationError, match="has format 99, but this version reads format 1"):
        decode_case(encode_case(case))
    with pytest.raises(msgspec.DecodeError):
        decode_case(b"no JSON")
    with pytest.raises(msgspec.ValidationError, match="seed"):
        decode_case(b"{}")
