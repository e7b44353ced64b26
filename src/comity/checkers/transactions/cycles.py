"""Classifies the cycles of a dependency graph and finds a short example of each class.

Classes are defined by their edges (Adya 1999, sections 4.1 to 4.4; Alvaro & Kingsbury 2020, section 4): G0
has only ww edges, G1c also wr, G-single exactly one rw, G-nonadjacent several rw with no two adjacent, and
G2-item two adjacent rw. Each has a -process and a -realtime variant that also uses those edges.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

from comity.checkers.transactions.graph import (
    PROCESS,
    REAL_TIME,
    RW,
    WR,
    WW,
    Graph,
    components,
    shortest_path,
)

VARIANT_SUFFIXES = {0: "", PROCESS: "-process", PROCESS | REAL_TIME: "-realtime"}
"""Maps the kinds of order edges that a cycle may use to the suffix of its anomaly's name."""
CYCLE_CLASSES = ("G0", "G1c", "G-single", "G-nonadjacent", "G2-item")
"""The cycle classes, most severe first."""
MAX_START_EDGES = 200
"""Maximum starting edges tried per component when looking for a shortest cycle."""


class Cycle(NamedTuple):
    """A dependency cycle: its transactions' positions in order, and the kind of the edge leaving each."""

    places: tuple[int, ...]
    kinds: tuple[int, ...]


def find_cycles(graph: Graph) -> Iterator[tuple[str, Cycle]]:
    """Yield (anomaly name, cycle), at most once per name: the plain classes first, then the -process
    variants, then the -realtime variants.
    """
    whole = WW | WR | RW | PROCESS | REAL_TIME
    if graph.acyclic(whole):
        return
    suspects = graph.components(whole)
    seen: set[str] = set()
    for order, suffix in VARIANT_SUFFIXES.items():
        for component in graph.components(WW | WR | RW | order, (n for c in suspects for n in c)):
            missing = {name for name in CYCLE_CLASSES if name + suffix not in seen}
            for name, cycle in _cycles_in_component(graph, component, order, missing):
                if name + suffix not in seen and _matches_variant(name, order, cycle):
                    seen.add(name + suffix)
                    yield name + suffix, cycle


def _matches_variant(name: str, order: int, cycle: Cycle) -> bool:
    """Return False if `order` names process or real-time edges but the cycle uses none, so that it is not of
    that variant.
    """
    return not order or any(kind & order for kind in cycle.kinds)


def _cycles_in_component(
    graph: Graph, component: list[int], order: int, missing: set[str]
) -> Iterator[tuple[str, Cycle]]:
    """Yield cycles of the classes in `missing` from one strongly connected component."""
    for name, kinds, needed in (("G0", WW | order, WW), ("G1c", WW | WR | order, WR)):
        for part in graph.components(kinds, component) if name in missing else ():
            cycle = _cycle_through_edge(graph, part, kinds, needed, order)
            if cycle is not None:
                yield name, cycle
                break
    base = WW | WR | order
    single = None
    if missing & {"G-single", "G-nonadjacent"}:
        single = _find_g_single(graph, component, base, order)
    if single is not None:
        yield "G-single", single
    if "G-nonadjacent" in missing:
        nonadjacent = _find_g_nonadjacent(graph, component, base, order)
        if nonadjacent is not None and (single is None or _is_simple_cycle(nonadjacent)):
            yield "G-nonadjacent", nonadjacent
    if "G2-item" in missing:
        skew = _find_g2_item(graph, component, base | RW, order)
        if skew is not None:
            yield "G2-item", skew


def _edges(graph: Graph, nodes: Iterable[int], kind: int) -> list[tuple[int, int]]:
    """Return the (source, target) edges among `nodes` that have a kind in the mask `kind`."""
    inside = set(nodes)
    return [
        (node, target)
        for node in nodes
        for target, kinds in graph.out_edges[node].items()
        if kinds & kind and target in inside
    ]


def _cycle_through_edge(graph: Graph, part: list[int], kinds: int, needed: int, order: int) -> Cycle | None:
    """Return a short cycle over `kinds` through an edge of kind `order`, or of kind `needed` if `order` is 0.

    If `needed` is WR, the cycle must contain a wr edge in either case.
    """
    inside = set(part)
    best: Cycle | None = None
    for source, target in _edges(graph, part, order or needed)[:MAX_START_EDGES]:

        def following(node: int) -> list[int]:
            return [n for n, kind in graph.out_edges[node].items() if kind & kinds and n in inside]

        path = shortest_path([target], lambda node, source=source: node == source, following)  # type: ignore[misc]
        if path is None:
            continue
        cycle = _cycle(graph, path, [_preferred_kind(order or needed, graph, source, target)], kinds)
        if needed == WR and not any(kind == WR for kind in cycle.kinds):
            continue
        if best is None or len(cycle.places) < len(best.places):
            best = cycle
    return best


def _preferred_kind(kind: int, graph: Graph, source: int, target: int) -> int:
    """Return the lowest bit of the mask `kind` that the edge has, as `Graph.kind_of` does."""
    known = graph.out_edges[source][target] & kind
    return known & -known


def _cycle(graph: Graph, path: list[int], closing: list[int], kinds: int) -> Cycle:
    """Close `path` into a cycle with a final edge of the kind in `closing`."""
    inner = [graph.kind_of(source, target, kinds) for source, target in pairwise(path)]
    return _without_barriers(graph, path, [*inner, *closing])


def _without_barriers(graph: Graph, places: list[int], kinds: list[int]) -> Cycle:
    """Build a `Cycle` from nodes and their outgoing edge kinds, dropping the real-time barrier nodes."""
    kept = [(place, kind) for place, kind in zip(places, kinds, strict=True) if place < graph.transactions]
    return Cycle(tuple([place for place, _ in kept]), tuple([kind for _, kind in kept]))


def _find_g_single(graph: Graph, component: list[int], base: int, order: int) -> Cycle | None:
    """Return a shortest cycle with one rw edge and otherwise edges of the kinds `base`, or None. If `order`
    is not 0, the cycle must use a process or real-time edge.
    """
    inside = set(component)
    best: Cycle | None = None

    def following(node: tuple[int, bool]) -> list[tuple[int, bool]]:
        place, ordered = node
        return [
            (n, ordered or not kind & (WW | WR))
            for n, kind in graph.out_edges[place].items()
            if kind & base and n in inside
        ]

    edges = _edges(graph, component, RW)
    for source, target in edges:
        ends = {(source, True)} if order else {(source, True), (source, False)}
        path = shortest_path([(target, False)], ends.__contains__, following)
        if path is None:
            continue
        cycle = _cycle(graph, [place for place, _ in path], [RW], base)
        if best is None or len(cycle.places) < len(best.places):
            best = cycle
            if len(best.places) == 2:
                break
    return best


def _find_g_nonadjacent(graph: Graph, component: list[int], base: int, order: int) -> Cycle | None:
    """Return a cycle with at least two rw edges, none adjacent. Nodes are doubled to track arrival by an rw
    edge.
    """
    inside = set(component)

    def following(node: int) -> list[int]:
        place, after_rw = divmod(node, 2)
        found = []
        for target, kind in graph.out_edges[place].items():
            if target in inside:
                if kind & base:
                    found.append(2 * target)
                if kind & RW and not after_rw:
                    found.append(2 * target + 1)
        return found

    crossing: Cycle | None = None
    doubled = [2 * place + after for place in component for after in (0, 1)]
    for part in components(doubled, following):
        members = set(part)

        def within(node: tuple[int, int], members: set[int] = members) -> list[tuple[int, int]]:
            state, count = node
            place, after_rw = divmod(state, 2)
            found = []
            for target, kind in graph.out_edges[place].items():
                if kind & base and 2 * target in members:
                    found.append((2 * target, count))
                if kind & RW and not after_rw and 2 * target + 1 in members:
                    found.append((2 * target + 1, min(count + 1, 2)))
            return found

        arrivals = [node for node in part if node % 2]
        for start in arrivals[:MAX_START_EDGES]:
            path = shortest_path(within((start, 0)), lambda n, start=start: n == (start, 2), within)  # type: ignore[misc]
            if path is None:
                continue
            places = [start // 2, *(state // 2 for state, _ in path)]
            kinds = [
                RW if state % 2 else graph.kind_of(before, state // 2, base)
                for before, (state, _) in zip(places, path, strict=False)
            ]
            if not _uses_order_edge(kinds, order):
                continue
            walk = _without_barriers(graph, places[:-1], kinds)
            if _is_simple_cycle(walk):
                return walk
            crossing = crossing or walk
    return crossing


def _is_simple_cycle(cycle: Cycle) -> bool:
    return len(set(cycle.places)) == len(cycle.places)


def _uses_order_edge(kinds: list[int], order: int) -> bool:
    """Return True if `order` is 0, or one of `kinds` is in that mask of process and real-time edges."""
    return not order or any(kind & order for kind in kinds)


def _find_g2_item(graph: Graph, component: list[int], kinds: int, order: int) -> Cycle | None:
    """Return a cycle with two adjacent rw edges, if one is found."""
    inside = set(component)
    best: Cycle | None = None
    incoming: dict[int, list[int]] = {}
    for source, target in _edges(graph, component, RW):
        incoming.setdefault(target, []).append(source)
    tries = 0
    for middle, sources in incoming.items():
        targets = [n for n, kind in graph.out_edges[middle].items() if kind & RW and n in inside]
        if not targets:
            continue
        ends = set(sources)

        def following(node: int, middle: int = middle) -> list[int]:
            return [
                n for n, kind in graph.out_edges[node].items() if kind & kinds and n in inside and n != middle
            ]

        tries += 1
        path = shortest_path(targets, ends.__contains__, following)
        if path is None:
            continue
        inner = [graph.kind_of(a, b, kinds) for a, b in pairwise(path)]
        if not _uses_order_edge(inner, order):
            continue
        cycle = _without_barriers(graph, [middle, *path], [RW, *inner, RW])
        if best is None or len(cycle.places) < len(best.places):
            best = cycle
        if len(best.places) == 2 or tries > MAX_START_EDGES:
            break
    return best


def has_cycle(graph: Graph, kinds: int) -> bool:
    """Return True if the edges of `kinds` form a cycle."""
    return not graph.acyclic(kinds)


def has_g_single(graph: Graph, order: int) -> bool:
    """Return True if there is a cycle with at most one rw edge."""
    base = WW | WR | order
    if has_cycle(graph, base):
        return True
    return any(_find_g_single(graph, part, base, 0) is not None for part in graph.components(base | RW))


def has_g_nonadjacent(graph: Graph, order: int) -> bool:
    """Return True if there is a cycle without two adjacent rw edges, which snapshot isolation forbids.

    Andrea Cerone and Alexey Gotsman, "Analysing Snapshot Isolation", J. ACM 2018, theorem 4.1.
    """
    base = WW | WR | order
    # Double each node by whether it was entered through an rw edge, then look for any cycle (Kahn's
    # algorithm).
    waiting = [0] * (2 * graph.nodes)
    for out in graph.out_edges:
        for target, kind in out.items():
            if kind & base:
                waiting[2 * target] += 2
            if kind & RW:
                waiting[2 * target + 1] += 1
    ready = [node for node, count in enumerate(waiting) if not count]
    done = 0
    while ready:
        done += 1
        place, after_rw = divmod(ready.pop(), 2)
        for target, kind in graph.out_edges[place].items():
            if kind & base:
                waiting[2 * target] -= 1
                if not waiting[2 * target]:
                    ready.append(2 * target)
            if kind & RW and not after_rw:
                waiting[2 * target + 1] -= 1
                if not waiting[2 * target + 1]:
                    ready.append(2 * target + 1)
    return done < 2 * graph.nodes
