"""Anomalies that tests inject into register histories."""

PLANTS: dict[str, list[tuple[int, str, str, int | None, int | None]]] = {
    # Operations as (process, f, key, value, result). Appended to a valid history, they violate the named
    # model.
    "read-your-writes": [(1, "write", "a", -1, -1), (1, "read", "a", None, None)],
    "monotonic-reads": [
        (1, "write", "a", -1, -1),
        (2, "read", "a", None, -1),
        (2, "read", "a", None, None),
    ],
    "monotonic-writes": [
        (1, "write", "a", -1, -1),
        (1, "write", "b", -2, -2),
        (2, "read", "b", None, -2),
        (2, "read", "a", None, None),
    ],
    "writes-follow-reads": [
        (1, "write", "a", -1, -1),
        (2, "read", "a", None, -1),
        (2, "write", "b", -2, -2),
        (3, "read", "b", None, -2),
        (3, "read", "a", None, None),
    ],
    "pram": [
        (1, "write", "a", -1, -1),
        (1, "write", "a", -2, -2),
        (2, "read", "a", None, -2),
        (2, "read", "a", None, -1),
    ],
    "causal": [
        (1, "write", "a", -1, -1),
        (2, "read", "a", None, -1),
        (2, "write", "b", -2, -2),
        (3, "read", "b", None, -2),
        (3, "read", "a", None, None),
    ],
    "causal-convergence": [
        (1, "write", "a", -1, -1),
        (2, "write", "a", -2, -2),
        (1, "read", "a", None, -2),
        (2, "read", "a", None, -1),
    ],
    "sequential": [
        (1, "write", "a", -1, -1),
        (1, "read", "b", None, None),
        (2, "write", "b", -2, -2),
        (2, "read", "a", None, None),
    ],
    "eventual": [(1, "read", "a", None, -99)],
}
