"""Random operations and histories for each data type."""

import random
from typing import Any, NamedTuple

from tests.unit.checkers.brute_force import Specification, key_value, register
from tests.unit.checkers.random_histories import Corrupt, Draw, random_history

from comity.checkers import (
    CasRegister,
    DataType,
    History,
    KeyValue,
    Register,
)


def draw_register(random_: random.Random) -> tuple[str, Any]:
    return random_.choice([("read", None), ("read", None), ("write", random_.randrange(3))])


def draw_cas_register(random_: random.Random) -> tuple[str, Any]:
    cas = ("cas", (random_.randrange(3), random_.randrange(3)))
    return random_.choice([("read", None), ("write", random_.randrange(3)), cas, cas])


def draw_kv(random_: random.Random) -> tuple[str, Any]:
    text = random_.choice("abc")
    return random_.choice(
        [
            ("get", None),
            ("get", None),
            ("put", text),
            ("append", text),
            ("cas", (random_.choice("abc"), text)),
            ("delete", None),
            ("txn", (("r", None, None), ("append", None, text))),
            ("txn", (("w", None, text), ("r", None, None))),
        ]
    )


def draw_commands(random_: random.Random) -> tuple[str, Any]:
    text = random_.choice(["a", "b", "7"])
    options = random_.choice([(), ("NX",), ("XX",), ("GET",), ("NX", "GET"), ("XX", "GET")])
    return random_.choice(
        [
            ("GET", None),
            ("GET", None),
            ("SET", (text, *options)),
            ("SET", text),
            ("SETNX", text),
            ("GETSET", text),
            ("GETDEL", None),
            ("APPEND", text),
            ("STRLEN", None),
            ("INCR", None),
            ("DECR", None),
            ("INCRBY", 2),
            ("DEL", None),
            ("EXISTS", None),
            ("EXEC", (("GET",), ("SET", text))),
            ("EXEC", (("INCR",), ("STRLEN",))),
        ]
    )


def draw_counter(random_: random.Random) -> tuple[str, Any]:
    return random_.choice([("GET", None), ("INCR", None), ("INCR", None), ("DEL", None), ("SET", "5")])


def draw_adding(random_: random.Random) -> tuple[str, Any]:
    return random_.choice([("GET", None), ("GET", None), ("INCR", None), ("INCR", None), ("INCRBY", 2)])


def draw_log(random_: random.Random) -> tuple[str, Any]:
    text = random_.choice(["a", "b", "ab"])
    return random_.choice(
        [("GET", None), ("GET", None), ("APPEND", text), ("APPEND", text), ("STRLEN", None)]
    )


def draw_texts(random_: random.Random) -> tuple[str, Any]:
    text = random_.choice("abcdefgh")
    return random_.choice([("get", None), ("get", None), ("put", text), ("append", text), ("append", text)])


def draw_texts_and_deletes(random_: random.Random) -> tuple[str, Any]:
    return ("delete", None) if random_.random() < 0.15 else draw_texts(random_)


def corrupt_text_read(random_: random.Random, f: str, result: Any) -> Any:
    if not result:
        return random_.choice(["a", "b"])
    return random_.choice([result[1:] or None, result[:-1] or None, result[::-1], result + result[0]])


def corrupt_number(random_: random.Random, f: str, result: Any) -> Any:
    return random_.choice([None, 0, 1, 2])


def corrupt_text(random_: random.Random, f: str, result: Any) -> Any:
    if isinstance(result, tuple):
        return result if f != "txn" else tuple((m, k, "a" if m == "r" else v) for m, k, v in result)
    if isinstance(result, int):
        return result + random_.choice([-1, 1])
    if isinstance(result, str) and result.isdigit():
        return random_.choice([None, str(max(1, int(result) - 1)), str(int(result) + 1)])
    return random_.choice([None, "a", "b", "ab"]) if f != "SET" or result != "OK" else result


class Case(NamedTuple):
    """A data type with its reference specification and its generators of operations and wrong results."""

    name: str
    data_type: DataType
    specification: Specification
    draw: Draw
    corrupt: Corrupt
    initial: Any = None


CASES = [
    Case("register", Register(), register, draw_register, corrupt_number),
    Case("register-initial", Register(initial=0), register, draw_register, corrupt_number, 0),
    Case("cas-register", CasRegister(), register, draw_cas_register, corrupt_number),
    Case("kv", KeyValue(), key_value, draw_kv, corrupt_text),
    Case("kv-commands", KeyValue(), key_value, draw_commands, corrupt_text),
    Case("kv-counter", KeyValue(), key_value, draw_counter, corrupt_text),
    Case("kv-adding", KeyValue(), key_value, draw_adding, corrupt_text),
    Case("kv-log", KeyValue(), key_value, draw_log, corrupt_text),
    Case("kv-texts", KeyValue(initial=""), key_value, draw_texts, corrupt_text_read, ""),
    Case("kv-texts-and-deletes", KeyValue(), key_value, draw_texts_and_deletes, corrupt_text_read),
]


def histories(case: Case, count: int, seed: str) -> list[History]:
    random_ = random.Random(f"{case.name} {seed}")
    return [
        random_history(
            random_,
            case.specification,
            case.initial,
            case.draw,
            case.corrupt,
            operations=random_.randint(1, 9),
            processes=random_.randint(2, 4),
            keys=random_.choice([1, 1, 1, 2]),
        )
        for _ in range(count)
    ]
