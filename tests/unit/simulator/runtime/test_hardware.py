"""The time that links, disk reads and threads take on limited hardware."""

from functools import partial

from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.metered_engine import BLOCK_BYTES, MeteredEngine
from comity.simulator.settings import Case, Hardware, Settings
from comity.store.engines.memory import MemoryEngine
from comity.units import MILLISECOND_NS, SECOND_NS


def _cluster(nodes: int, hardware: Hardware) -> Cluster:
    settings = Settings(hardware=hardware, latency_us=1, jitter_us=0, loop_us=(1, 1))
    return Cluster(Case(seed=0, nodes=nodes, settings=settings))


def test_small_frame_waits_behind_a_large_one_only_in_its_direction() -> None:
    network = _cluster(2, Hardware(link_bytes_per_s=((0, 1000), (500, 0)))).network
    arrivals_ms: list[int] = []
    network.on_frame = lambda *frame: arrivals_ms.append(frame[3] // MILLISECOND_NS)
    for source, target, size in ((1, 2, 700), (1, 2, 10), (2, 1, 10)):
        network.links[source, target].up = True
        network.send(source, target, [(0, 0, bytes(size))])
    assert arrivals_ms == [700, 710, 20]


def test_each_stored_key_and_each_scanned_block_costs_one_read() -> None:
    reads: list[None] = []
    content = {b"%d" % number: bytes(BLOCK_BYTES // 2) for number in range(6)}
    engine = MeteredEngine(MemoryEngine(content), partial(reads.append, None))
    engine.get_many([b"0", b"1", b"missing"])
    assert len(reads) == 2
    assert dict(engine.view().scan(b"0", b"9")) == content
    assert len(reads) == 5


def _ends_of_three_reads_ms(on_threads: bool) -> list[int]:
    cluster = _cluster(1, Hardware(read_us=10_000))
    process, world = cluster.processes[1], cluster.world
    process.boot()
    world.run_until(SECOND_NS)
    process.engine.write([(b"key", b"value")])
    assert process.host is not None
    read = partial(process.host.default.machine.engine.get, b"key")
    ends_ms: list[int] = []

    def note_end() -> None:
        ends_ms.append((world.now_ns - SECOND_NS) // MILLISECOND_NS)

    for _ in range(3):
        if on_threads:
            process.deliver(process.generation, process.host.context.offload, read, note_end)
        else:
            process.deliver(process.generation, read)
            process.deliver(process.generation, note_end)
    world.run_until(2 * SECOND_NS)
    return ends_ms


def test_reads_on_the_event_loop_block_the_node() -> None:
    assert _ends_of_three_reads_ms(on_threads=False) == [10, 20, 30]


def test_reads_on_threads_overlap() -> None:
    assert _ends_of_three_reads_ms(on_threads=True) == [10, 10, 10]
