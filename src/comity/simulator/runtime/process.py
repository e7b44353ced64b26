"""One simulated node: the real node logic on a simulated machine. This is the simulator's I/O driver."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import msgspec

from comity.formats import resp
from comity.formats.errors import CorruptLog
from comity.formats.versions import SUPPORTED, Formats
from comity.node.assemble import DriverHooks
from comity.node.control.disk_stalls import DiskWork
from comity.node.fast_path import CollectedOutput
from comity.node.groups.local import Replica
from comity.node.host import Host
from comity.node.runtime.config import HostConfig, KeyspaceConfig, NodeLimits
from comity.node.runtime.messages.repair import RepairOrder
from comity.node.runtime.turn import Envelope, Job, LongTask, Turn, WalWrite
from comity.node.storage.wal import WriteAheadLog
from comity.placement import UNLABELLED, Machine
from comity.protocols.byzantine.charter import write_charters
from comity.protocols.raft import RaftCore
from comity.replica import InvariantBroken, SeededRng
from comity.security.ciphers import KEY_BYTES, NONCE_PREFIX_BYTES, Cipher
from comity.simulator.byzantine.charters import charter_of, faulty_node_for, signing_key_of
from comity.simulator.byzantine.faulty_node import FaultyNode
from comity.simulator.errors import ViolationFound
from comity.simulator.oracles.disks import DiskOracle
from comity.simulator.previous_release import PREVIOUS_FORMATS, check_readable
from comity.simulator.runtime.clock import NodeClock
from comity.simulator.runtime.cpu import Processor
from comity.simulator.runtime.disk import RESERVE_BYTES, Disk
from comity.simulator.runtime.environment import Environment
from comity.simulator.runtime.repairs import DamagedEngine, SimulatedRepair
from comity.simulator.runtime.stored_files import SimulatedFiles
from comity.simulator.runtime.tombstones import TombstoneEngine
from comity.simulator.runtime.volume import Volume
from comity.simulator.settings import DelayKind
from comity.store.engines import Engine
from comity.store.engines.memory import MemoryEngine
from comity.store.errors import EngineError
from comity.units import MICROSECOND_NS, MILLISECOND_NS

LONG_TASK_DELAYS_US = (1, 300, 3000, 30_000)
"""How long a read on another thread may take."""
DISK_RETRY_NS = 1_000 * MILLISECOND_NS
"""Time until a WAL write that found the disk full is retried, and until a freed disk regains its reserve."""
IMMEDIATE_WRITE_SHARE = 0.25
"""The share of the fast path's WAL writes that complete within their step."""
CRASHING_JOB_SHARE = 0.3
"""The share of the storage jobs with an active crash trigger that lead to a crash."""
NO_SPACE = "No space left on device"
CHECK_EVERY_TURNS = 4
"""A broken invariant stays broken, so checking every few turns finds it at a lower cost."""
EXTREME_DRIFT_PPM = 10_000
"""If the drift bound is at least this, each clock drifts by the full bound in either direction or not at all,
because leases break at the extremes.
"""
NEVER_NS = 1 << 62
WALL_START_MS = 1_700_000_000_000
"""The earliest initial reading of a wall clock, in Unix milliseconds."""

SMALL_NODE_LIMITS: dict[str, int] = {
    "batches_in_flight": 2,
    "batch_ahead_commands": 1,
    "apply_later_bytes": 200,
    "register_bytes": 4 << 10,
    "unwritten_bytes": 64 << 10,
    "segment_bytes": 16 << 10,
    "log_bytes": 32 << 10,
    "flush_bytes": 4 << 10,
    "flush_interval_ns": 500 * MILLISECOND_NS,
    "progress_interval_ns": 100 * MILLISECOND_NS,
    "snapshot_chunk_bytes": 1 << 10,
    "backlog_bytes": 32 << 10,
    "request_deadline_ns": 2_500 * MILLISECOND_NS,
}
"""Node limits small enough that flushes, compaction and snapshots happen constantly."""

SMALL_OPTIONS: dict[str, Any] = {
    "keep_log_bytes": 2 << 10,
    "max_log_bytes": 16 << 10,
    "max_append_bytes": 4 << 10,
    "max_inflight_bytes": 32 << 10,
}
"""Log options small enough that compaction and flow control happen constantly, for the keyspaces that exist
from the first boot.
"""


class Process:
    """A node's machine (disk and clock), and the process running on it, if any.

    `host` is the node's sans-I/O state machine, or None while the process is down. `generation` counts starts
    and crashes, so that events scheduled for an earlier process are dropped.
    """

    def __init__(self, environment: Environment, number: int) -> None:
        self.environment = environment
        self.world = environment.world
        self.case = environment.case
        self.number = number
        seed = self.case.seed
        self.stream = SeededRng(seed, f"process {number}")
        """This machine's random number generator."""
        self._fast_path_stream = SeededRng(seed, f"fast path {number}")
        settings = self.case.settings
        most = settings.drift_ppm
        drift = (
            self.stream.between(-most, most)
            if most < EXTREME_DRIFT_PPM
            else self.stream.pick((-most, 0, most))
        )
        self.clock = NodeClock(0, self.stream.below(10**12), WALL_START_MS + self.stream.below(200), drift)
        self.disk = Disk(SeededRng(seed, f"disk {number}"))
        self.hung_work: dict[DiskWork, tuple[int, Callable[[], None]]] | None = None
        """While the disk hangs: since when each kind of work has waited, and how to finish it."""
        self.engine: MemoryEngine = DamagedEngine() if settings.repairs else MemoryEngine()
        self.repair = SimulatedRepair(self)
        self.volume = Volume(self.case, number)
        is_audited = self.case.is_strict and not self.case.liars  # Liars forge Raft's messages.
        self._disk_oracle = DiskOracle(self, environment.oracle.histories) if is_audited else None
        self.host: Host | None = None
        self.generation = 0
        self.listening = False
        self.paused = False
        self.is_busy = False
        """Whether the event loop is occupied, which only that of a `LimitedProcess` can be."""
        self.permanently_failed = False
        self.formats = PREVIOUS_FORMATS if number in settings.earlier else SUPPORTED
        """The cluster format versions that the installed release supports."""
        self.crash_in_turn = False
        """Whether to crash partway through the next turn that sends a frame or a reply, or writes
        to the WAL.
        """
        self.restart_when_stopped = False
        self.joining = number in settings.gateways
        self.byzantine_only = False
        """Whether the node hit a fatal error and restarted to serve only its Byzantine keyspace."""
        self.faulty_node: FaultyNode | None = None
        """What tampers with the node's output, if the node is Byzantine."""
        self._events_while_paused: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._collected: dict[int, bytes] = {}
        """The input that waits for the end of `Settings.collect_us`, by connection."""
        self._turn_due = False
        self._wake_ns = -1
        """The virtual time for which a wake-up timer is set, or -1."""
        self._turns = 0
        self._loop_us = settings.loop_us
        self._election_state: tuple[int, int, bool] = (0, 0, False)
        """(term, vote, is leader) in the `default` group when the crash triggers were last checked."""
        self.processor = Processor(settings.speeds[number - 1]) if settings.speeds else None
        self._machine = Machine({"zone": settings.zones[number - 1]}) if settings.zones else UNLABELLED
        """The node's placement labels, such as its zone."""

    @property
    def directory(self) -> str:
        """The name of the data directory in use."""
        return self.volume.name

    @property
    def is_on_empty_disk(self) -> bool:
        return self.volume.unmounted is not None

    @property
    def start_count(self) -> int:
        """The start count in the node's handshakes."""
        goes_back = self.case.rollback or self.case.rewind
        if self.host is not None and (self.host.config.gateway or (goes_back and self.directory)):
            return self.host.start_count
        return self.generation

    # -- lifecycle

    def boot(self) -> None:
        """Start the process from its disk, unless it is running, has failed permanently or was replaced.

        A damaged WAL makes the node fail permanently. Raises `ViolationFound` if recovery accepts a damaged
        WAL or rejects an intact one.
        """
        if self.host is not None or self.permanently_failed or self.number in self.environment.replaced_nodes:
            return
        self.generation += 1
        damaged = set(self.disk.damaged)
        cipher = self._wal_cipher() if self.case.settings.encrypts_wal else None
        try:
            journal = WriteAheadLog.recover(self.disk.segments(), self.disk.last_durable_sequence, cipher)
        except CorruptLog as error:
            if error.name not in damaged and not damaged:
                raise ViolationFound(
                    "corruption", f"recovery rejected an intact log: {error}", self.number
                ) from error
            self.permanently_failed = True
            self.environment.record_event(self.number, "refused")
            return
        if damaged:
            raise ViolationFound(
                "corruption",
                f"recovery did not detect corruption in {', '.join(sorted(damaged))}",
                self.number,
            )
        for name, valid in journal.truncations:
            self.disk.truncate(name, valid)
            if not valid:
                del self.disk.files[name]
        if self.case.settings.keeps_segments:
            journal.keep_segments_in(self.disk.store)
        self.disk.kept = journal.kept
        if self._disk_oracle is not None:
            self._disk_oracle.on_boot(cipher)
        try:
            self._start_host(journal)
        except EngineError as error:
            self._on_engine_error(error)

    def _wal_cipher(self) -> Cipher:
        key = self.number.to_bytes(KEY_BYTES, "big")
        return Cipher({1: key}, key * 2, self.generation.to_bytes(NONCE_PREFIX_BYTES, "big"))

    def _start_host(self, journal: WriteAheadLog) -> None:
        case, environment = self.case, self.environment
        own = case.settings.options if not self.environment.trial.prefix else {}
        options = {**SMALL_OPTIONS, **own, "lease_reads": case.settings.lease}
        if case.settings.lease:
            options["clock_drift"] = max(2 * case.settings.drift_ppm / 1e6, 0.001)
        keyspaces = ["default", *(f"group{number}" for number in range(1, case.settings.groups))]
        first = "raft" if self.environment.trial.prefix else case.protocol
        bounds = {**SMALL_NODE_LIMITS, **case.settings.bounds, **case.settings.thresholds_of(NodeLimits)}
        config = HostConfig(
            node=self.number,
            members=tuple(
                member
                for member in self.environment.members
                if member.node == self.number or member.node not in case.settings.gateways
            ),
            joining=self.joining,
            gateway=bool(self.directory) and self.number in case.settings.gateways,
            keyspaces=tuple(
                KeyspaceConfig(name=name, replication=first, options=options) for name in keyspaces
            ),
            bounds=msgspec.convert(bounds, NodeLimits),
            directory=self.directory,
            checks_clock=case.checks_clocks,
            alerts=case.settings.alerts,
            minds_waiting_clients=case.settings.waiters,
            records_destructive=case.settings.records_destructive and not self.byzantine_only,
            formats=self.formats,
            machine=self._machine,
            charters=self._charters(),
            signing_key=signing_key_of(self.number),
            charters_only=self.byzantine_only,
            repair=self.repair.order,
            entropy=environment.entropy and b"%b %d" % (environment.entropy, environment.boot_count),
            backend_catalogue=environment.backend_catalogue,
        )
        check_readable(self.engine, self.formats, self.number)
        environment.formats[self.number] = self.formats
        environment.boot_count += 1
        host = self.host = Host(
            config,
            journal,
            MemoryEngine() if config.is_stopped_for_repair else self._open_engine(),
            environment.protocols,
            case.seed,
            partial(environment.on_log_event, self.number),
            environment.limits,
            self._hooks(),
        )
        self._step_output = CollectedOutput(self._write_now)
        self._connect(host)
        environment.inject_suspicions(host)
        if self.number in case.liars:
            self.faulty_node = faulty_node_for(case, host, control=not environment.trial.prefix)
        self.listening = True
        self.paused = False
        self._wake_ns = -1
        for group in host.router.replicas.values():
            self._watch_replica(group)
        self._update_clock()
        host.start()
        self.environment.record_event(self.number, "boot")
        self._schedule_turn()

    def _hooks(self) -> DriverHooks:
        case, processor = self.case, self.processor
        return DriverHooks(
            cpu_time_ns=lambda: 0 if processor is None else processor.spent_ns,
            repair=self.repair if case.settings.repairs else None,
            on_replica_created=self._watch_replica,
            restart=self.restart_soon,
            stored_files=SimulatedFiles(self.disk) if case.settings.scrub_ms else None,
        )

    def _charters(self) -> tuple[bytes, ...]:
        charter = (
            charter_of(self.case) if self.environment.trial.chartered else self.environment.added_charter
        )
        return () if charter is None else (write_charters([charter]),)

    def _connect(self, host: Host) -> None:
        host.fast_path.connect(self._step_output.functions)

    def _open_engine(self) -> Engine:
        limit = self.case.settings.scan_tombstones
        return cast("Engine", TombstoneEngine(self.engine, limit)) if limit else self.engine

    def _watch_replica(self, group: Replica) -> None:
        is_dormant = self.host is not None and self.host.config.is_dormant  # Then it ignores its disk.
        if self._disk_oracle is not None and not is_dormant:
            self.environment.oracle.watch_steps(group, self._disk_oracle)
        self.environment.watch_replica(self.number, group)

    def crash(self, why: str = "crash") -> None:
        """Kill the process at once. Unsynced writes may be lost, torn or misdirected."""
        if self.host is None:
            return
        self.generation += 1
        self.host = None
        self.faulty_node = None
        self.listening = False
        self.paused = False
        self.crash_in_turn = False
        self._events_while_paused.clear()
        self._collected.clear()
        self._turn_due = False
        settings = self.case.settings
        misdirect = settings.misdirect > 0 and self.stream.chance(settings.misdirect)
        if misdirect and not self.environment.may_lose(self.number):
            # It would destroy this node's log, which the keyspace could not tolerate now.
            misdirect = False
        if self.hung_work:
            self.hung_work.clear()
        self.volume.on_crash(self.disk)
        self.disk.crash(misdirect, settings.torn)
        self.engine = self.engine.crashed()
        self.engine.full = self.disk.full
        self.environment.record_event(self.number, why)
        self.environment.process_died(self.number)

    def pause(self) -> None:
        """Freeze the process with its connections open, as SIGSTOP does."""
        if self.host is not None:
            self.paused = True
            self.environment.record_event(self.number, "pause")

    def resume(self) -> None:
        """Unfreeze the process, and deliver the events that arrived while it was paused."""
        if not self.paused:
            return
        self.paused = False
        self.environment.record_event(self.number, "resume")
        backlog, self._events_while_paused = self._events_while_paused, []
        for action, arguments in backlog:
            action(*arguments)
        self._wake()

    def skip_time(self, by_ns: int) -> None:
        """Move the machine's clocks forward, and fire the timers that are then due."""
        self.clock.skip(by_ns)
        self._wake()

    def stop(self) -> None:
        """Begin a graceful shutdown, after which the process restarts. Does nothing if it is down
        or paused.
        """
        if self.host is not None and not self.paused:
            self._update_clock()
            self.host.stop()
            self.restart_when_stopped = True
            self.environment.record_event(self.number, "stop")
            self._schedule_turn()

    def restart_soon(self) -> None:
        """Call `stop` after the current event, or once the process is no longer paused."""
        self.world.after(0, self.deliver, self.generation, self.stop)

    def _on_engine_error(self, error: EngineError) -> None:
        if not error.corrupt:
            raise error
        self._restart_for_repair(error.what)

    def _restart_for_repair(self, reason: str) -> None:
        """Do what a server does after its storage engine has failed a checksum."""
        self.environment.check_damage_was_injected(self.number, reason)
        self.repair.record(RepairOrder(reason=reason, replaces_engine=True))
        self.crash("damage found")
        self.world.after(50 * MILLISECOND_NS, self.boot)

    def install(self, formats: Formats) -> None:
        """Install a release that supports `formats`, and restart the process gracefully if it is running."""
        self.formats = formats
        self.resume()
        self.stop()

    def send_command(self, *words: str) -> None:
        """Send the node a command as an operator, and discard the reply. Does nothing if it is down or
        paused.
        """
        if self.host is not None and not self.paused:
            clients, number = self.host.client_input, self.environment.new_connection(None)
            request = resp.array([resp.bulk(word.encode()) for word in words])
            self.deliver(self.generation, clients.on_connect, number, "operator")
            self.deliver(self.generation, clients.on_data, number, request)
            self.deliver(self.generation, clients.on_disconnect, number)

    # -- input events

    def _update_clock(self) -> None:
        assert self.host is not None
        self.host.set_time(*self.clock.read(self.world.now_ns))

    def deliver(self, generation: int, action: Callable[..., object], *arguments: Any) -> None:
        """Deliver an input event by calling `action`, and schedule the turn or timer that the node then
        needs.

        The event is dropped if the process is down or `generation` is stale, and queued if it is paused.
        """
        host = self.host
        if generation != self.generation or host is None:
            return
        if self.paused:
            self._events_while_paused.append((self.deliver, (generation, action, *arguments)))
            return
        host.set_time(*self.clock.read(self.world.now_ns))
        try:
            action(*arguments)
        except (InvariantBroken, AssertionError) as error:
            raise ViolationFound("invariant", str(error), self.number) from error
        except EngineError as error:
            self._on_engine_error(error)
            return
        if host.peers.last_contradiction and not self.environment.has_forked:
            raise ViolationFound("invariant", host.peers.last_contradiction, self.number)
        if not self._turn_due:
            if host.has_work():
                self._schedule_turn()
            else:
                self._schedule_wake()

    def frame_arrived(self, generation: int, source: int, envelopes: Sequence[Envelope]) -> None:
        if self.host is not None:
            self.world.trace(envelopes[0][2])
            if source in self.host.peers.rejected and source in self.case.settings.gateways:
                self.environment.network.reset(self.environment.network.links[source, self.number])
            if self._offers_fast_path(generation):
                self._step(self.host.fast_path.on_frame, source, envelopes)
            else:
                self.deliver(generation, self.host.peer_input.on_frame, source, envelopes)

    def client_bytes_arrived(self, generation: int, connection: int, data: bytes) -> None:
        if not (collect_us := self.case.settings.collect_us):
            self._pass_client_input(generation, {connection: data})
        elif generation == self.generation:
            if not self._collected:
                self.world.after(collect_us * MICROSECOND_NS, self._pass_collected, generation)
            self._collected[connection] = self._collected.get(connection, b"") + data

    def _pass_collected(self, generation: int) -> None:
        if generation == self.generation:
            chunks, self._collected = self._collected, {}
            self._pass_client_input(generation, chunks)

    def _pass_client_input(self, generation: int, chunks: dict[int, bytes]) -> None:
        host = self.host
        assert host is not None

        def on_input() -> None:
            host.client_input.on_chunks(chunks)
            host.fast_path.after_client_input()

        if self._offers_fast_path(generation):
            self._step(on_input)
        else:
            self.deliver(generation, host.client_input.on_chunks, chunks)

    def _offers_fast_path(self, generation: int) -> bool:
        """Decide whether to offer an event to the fast path."""
        share = self.case.settings.fast_path
        if not share or generation != self.generation or self.paused or self.faulty_node is not None:
            return False
        return self._fast_path_stream.chance(share)

    def _step(self, handler: Callable[..., None], *arguments: Any) -> None:
        """Pass an event to an entry point of the fast path, and perform the resulting I/O at once."""
        host, generation = self.host, self.generation
        assert host is not None
        host.set_time(*self.clock.read(self.world.now_ns), fast=True)
        logs = [(group, group.core) for group in host.router.replicas.values()]
        commits = [(group, core, core.log.commit) for group, core in logs if isinstance(core, RaftCore)]
        try:
            handler(*arguments)
            if host.context.on_fast_path:
                host.check()
        except (InvariantBroken, AssertionError) as error:
            raise ViolationFound("invariant", str(error), self.number) from error
        except EngineError as error:
            self._on_engine_error(error)
            return
        if host.peers.last_contradiction and not self.environment.has_forked:
            raise ViolationFound("invariant", host.peers.last_contradiction, self.number)
        for group, core, commit in commits:
            if core.log.commit > commit and not core.effects.apply:  # The oracle sees effects in a turn.
                self.environment.oracle.check_fast_commit(self.number, group, core, commit)
        self._perform_effects(self._step_output.take())
        if generation != self.generation or self._turn_due:
            return
        if not host.context.on_fast_path and host.has_work():
            self._schedule_turn()
        else:
            self._schedule_wake()

    def _write_now(self, sequence: int, frame: bytes) -> int | None:
        """Complete some of the steps' WAL writes at once, as the server does on a fast disk. The others are
        reported later, so that a crash can interrupt them.
        """
        disk = self.disk
        is_healthy = not disk.full and disk.slowdown_factor == 1 and self.hung_work is None
        if not is_healthy or not self._fast_path_stream.chance(IMMEDIATE_WRITE_SHARE):
            return None
        self.world.trace(frame)
        disk.begin(WalWrite(sequence, max(disk.files), frame, creates=False))
        self._complete_write()
        return 0

    def _complete_write(self) -> WalWrite:
        write = self.disk.complete()
        if self._disk_oracle is not None:
            self._disk_oracle.on_written(write)
        return write

    def link_made(self, generation: int, peer: int) -> None:
        if self.host is not None:
            self.deliver(generation, self.host.peers.link_up, peer, self.environment.formats[peer])

    def on_handshake(self, generation: int, peer: int, start_count: int, directory: str = "") -> None:
        formats = self.environment.formats[peer]
        hello = (peer, f"node{peer}:1", start_count, directory, formats, "", self._progress_of(peer))
        if self.host is not None:
            if not self.paused:
                self.volume.on_handshake(peer, self.disk)
            self.deliver(generation, self.host.peers.on_handshake, *hello)
        if self.host is not None and not self.paused and generation == self.generation:
            self._check_refusal(peer, self.host.peers.directories.data_loss_rejections.get(peer, ""))

    def progress_for(self, peer: int) -> int | None:
        return None if self.host is None else self.host.peers.progress_for(peer)

    def _progress_of(self, peer: int) -> int | None:
        return self.environment.network.processes[peer].progress_for(self.number)

    def _check_refusal(self, peer: int, reason: str) -> None:
        if reason and self.environment.has_intact_disk(peer) and not self.environment.has_forked:
            raise ViolationFound("refusal", f"the disk of node {peer} is intact, but: {reason}", self.number)

    def handshake_rejection(self, peer: int, start_count: int, directory: str) -> str:
        if self.host is None:
            return ""
        peers, progress = self.host.peers, self._progress_of(peer)
        reason = peers.directories.rejection(peer, start_count, directory, progress)
        self._check_refusal(peer, reason)
        if reason and (
            peer in self.case.settings.gateways or peers.directories.is_old_copy(peer, directory, progress)
        ):
            # The node acts on such a handshake.
            self.on_handshake(self.generation, peer, start_count, directory)
        return reason

    def link_refused(self, peer: int, reason: str) -> None:
        if self.host is not None:
            self.deliver(self.generation, self.host.peers.on_handshake_rejected, peer, reason)

    def link_lost(self, generation: int, peer: int, refused: bool) -> None:
        if self.host is not None:
            self.deliver(generation, self.host.peers.link_down, peer, refused)

    # -- turns

    def _schedule_turn(self) -> None:
        if not self._turn_due:
            self._turn_due = True
            busy_ns = max(0, self.processor.busy_until_ns - self.world.now_ns) if self.processor else 0
            self.world.after(
                busy_ns + self._duration_ns("turn", self._loop_us, 1), self._turn, self.generation
            )

    def _turn(self, generation: int) -> None:
        if generation != self.generation or self.host is None:
            return
        if self.paused:
            self._events_while_paused.append((self._turn, (generation,)))
            return
        self._turn_due = False
        self._update_clock()
        self._turns += 1
        try:
            turn = self.host.turn()
            if not self._turns % CHECK_EVERY_TURNS:
                self.host.check()
        except (InvariantBroken, AssertionError) as error:
            raise ViolationFound("invariant", str(error), self.number) from error
        except EngineError as error:
            self._on_engine_error(error)
            return
        if self.host.fatal is not None and self.host.context.corruption:
            self._restart_for_repair(self.host.context.corruption)
            return
        if self.host.fatal is not None and self.host.byzantine_replicas and not self.byzantine_only:
            self.byzantine_only = True
            self.crash("retreat")
            self.world.after(50 * MILLISECOND_NS, self.boot)
            return
        if self.faulty_node is not None and (self.host.byzantine_replicas or not self.environment.healed):
            self.faulty_node.tamper(turn)
        if self.host.fatal is not None:
            self._on_fatal_error(self.host.fatal)
            return
        if self.processor is not None:
            self.processor.charge_turn(self.world.now_ns, self.host.router)
        self._perform_effects(turn)
        if generation != self.generation:
            return
        if self.host.stopped:
            restart = self.restart_when_stopped
            self.restart_when_stopped = False
            self.crash("stopped")
            if restart:
                self.world.after(50 * MILLISECOND_NS, self.boot)
            return
        self._schedule_wake()
        if self.environment.crash_triggers:
            self._check_crash_triggers(self.host.default.core)

    def _on_fatal_error(self, reason: str) -> None:
        if not self.environment.has_forked:
            raise ViolationFound("invariant", f"the node stopped with a fatal error: {reason}", self.number)
        self.environment.fatal_errors[self.number] = reason
        self.crash("fatal error")

    def _check_crash_triggers(self, core: Any) -> None:
        """Schedule a crash if an active fault targets nodes that have just voted or just become leader."""
        state = (getattr(core, "term", 0), getattr(core, "vote", 0), core.leader == self.number)
        before, self._election_state = self._election_state, state
        if state == before:
            return
        triggers = self.environment.crash_triggers
        voted = state[1] not in (0, self.number) and state[:2] != before[:2]
        leads = state[2] and not before[2]
        if (voted and "voter" in triggers) or (leads and "young-leader" in triggers):
            self._crash_soon()

    def _crash_soon(self) -> None:
        delay = self.stream.between(300, 14_000) * MICROSECOND_NS
        down = self.stream.pick((2, 5, 20, 150, 400)) * MILLISECOND_NS
        self.world.after(delay, self._triggered_crash, self.generation, down)

    def _triggered_crash(self, generation: int, down_ns: int) -> None:
        if generation == self.generation and self.host is not None and not self.environment.healed:
            self.crash("crash at a delicate moment")
            self.world.after(down_ns, self.boot)

    def _perform_effects(self, turn: Turn) -> None:
        if self.environment.event_watcher is not None and self.host is not None:
            self.environment.event_watcher.on_output(self.host, turn)
        if turn.frames and self._disk_oracle is not None:
            self._disk_oracle.on_frames(turn.frames)
        if self.crash_in_turn and (turn.frames or turn.wal_write or turn.replies):
            self._perform_some_and_crash(turn)
            return
        send = self.environment.network.send
        for peer, envelopes in turn.frames:
            send(self.number, peer, envelopes)
        if turn.wal_write is not None:
            self._begin_write(turn.wal_write)
        for reply in turn.replies:
            self._reply(*reply)
        for connection in turn.close:
            self._close(connection)
        for job in turn.jobs:
            self._begin_job(job)
            if self.host is None:
                return
        for number, work in turn.tasks:
            self._begin_task(number, work)
        for call in turn.engine_calls:
            faulty = bool(self.case.faults) and not self.environment.healed
            self.environment.backend_link.send(call, partial(self.deliver, self.generation), faulty=faulty)
        if turn.links is not None:
            self.environment.network.set_peers(self.number, list(turn.links))

    def _begin_task(self, number: int, work: Callable[[], object]) -> None:
        if isinstance(work, LongTask):  # It runs late, so that it has to withstand the changes meanwhile.
            delay_ns = self.stream.pick(LONG_TASK_DELAYS_US) * MICROSECOND_NS
            self.world.after(delay_ns, self._run_long_task, self.generation, number, work)
            return
        work()
        assert self.host is not None
        self.world.after(MICROSECOND_NS, self.deliver, self.generation, self.host.on_task_done, number)

    def _run_long_task(self, generation: int, number: int, task: LongTask) -> None:
        if generation == self.generation and self.host is not None:
            task()
            self.deliver(generation, self.host.on_task_done, number)

    def _perform_some_and_crash(self, turn: Turn) -> None:
        """Perform a random subset of a turn's effects in random order, then crash, as a real I/O driver
        might.
        """
        effects: list[Callable[[], None]] = [partial(self._send, *frame) for frame in turn.frames]
        if turn.wal_write is not None:
            effects.append(partial(self._begin_write, turn.wal_write))
        effects.extend(partial(self._reply, *reply) for reply in turn.replies)
        effects.extend(partial(self._close, connection) for connection in turn.close)
        for effect in self.stream.shuffled(effects)[: self.stream.below(len(effects))]:
            effect()
        self.crash("crash in turn")

    def _send(self, peer: int, envelopes: list[Envelope]) -> None:
        self.environment.network.send(self.number, peer, envelopes)

    def _reply(self, connection: int, data: bytes) -> None:
        self.environment.send_reply(connection, data)

    def _close(self, connection: int) -> None:
        self.environment.close_connection(connection)
        if self.host is not None:
            self.host.client_input.on_disconnect(connection)

    # -- time

    def _duration_ns(self, kind: DelayKind, between_us: tuple[int, int], slow: int) -> int:
        """Draw a duration from the range `between_us`, times `slow`, unless the case's timing fixes it."""
        low, high = between_us
        drawn_ns = self.stream.between(low, high) * MICROSECOND_NS * slow
        timing = self.environment.network.timing
        return (
            timing.duration_ns(kind, self.number, 0, low * MICROSECOND_NS * slow, drawn_ns)
            if timing
            else drawn_ns
        )

    def _schedule_wake(self) -> None:
        assert self.host is not None
        if self.host.deadline_ns >= NEVER_NS:
            return
        due = max(self.clock.virtual_time_of(self.host.deadline_ns), self.world.now_ns)
        if self._wake_ns < 0 or due < self._wake_ns:
            self._wake_ns = due
            self.world.at(due, self._on_wake_timer, self.generation, due)

    def _on_wake_timer(self, generation: int, due: int) -> None:
        if generation != self.generation or due != self._wake_ns:
            return
        self._wake_ns = -1
        self._wake()

    def _wake(self) -> None:
        if self.host is None:
            return
        if self.paused:
            self._events_while_paused.append((self._wake, ()))
            return
        generation = self.generation
        if self.host.context.on_fast_path:
            self._step(self.host.fast_path.on_timer)
        if generation != self.generation:
            return
        self.host.set_time(*self.clock.read(self.world.now_ns), fast=True)
        try:
            due = self.host.on_timer()
        except (InvariantBroken, AssertionError) as error:
            raise ViolationFound("invariant", str(error), self.number) from error
        except EngineError as error:
            self._on_engine_error(error)
            return
        if due:
            self._schedule_turn()
        else:
            self._schedule_wake()

    # -- disk

    def fill_disk(self, full: bool) -> None:
        """Make the disk full except for its reserve, or free its space again."""
        self.disk.full = self.engine.full = full
        if not full:
            self.world.after(DISK_RETRY_NS, self._restore_reserve)

    def _restore_reserve(self) -> None:
        if not self.disk.full:
            self.disk.reserve_bytes = RESERVE_BYTES
            if self.host is not None:
                self.deliver(self.generation, self.host.disk.on_space_restored)

    def _begin_write(self, write: WalWrite) -> None:
        assert self.host is not None
        if not self.disk.fits(write):
            self.deliver(self.generation, self.host.on_wal_failed, write.sequence, NO_SPACE)
            self.world.after(DISK_RETRY_NS, self._retry_write, self.generation, write)
            return
        if self.disk.full:
            self.deliver(self.generation, self.host.disk.on_space_low, NO_SPACE)
        self.world.trace(write.data)
        self.disk.begin(write)
        delay = self._duration_ns("sync", self.case.settings.fsync_us, self.disk.slowdown_factor)
        if self.case.settings.hardware is not None:
            self.host.disk.on_write_measured(delay)
        self.world.after(delay, self._on_write_finished, self.generation)

    def _retry_write(self, generation: int, write: WalWrite) -> None:
        if generation == self.generation and self.host is not None:
            self._begin_write(write)

    def _on_write_finished(self, generation: int) -> None:
        # A write completes even while the process is paused. After a crash, `Disk.crash` has settled it.
        if generation != self.generation or self.host is None:
            return
        if self.hung_work is not None:
            self.hung_work[DiskWork.WAL] = (self.world.now_ns, partial(self._on_write_finished, generation))
            return
        write = self._complete_write()
        if self._offers_fast_path(generation):
            self._step(self.host.fast_path.on_wal_written, write.sequence)
        else:
            self.deliver(generation, self.host.on_wal_written, write.sequence)

    def _begin_job(self, job: Job) -> None:
        if job.kind in self.environment.crash_triggers and self.stream.chance(CRASHING_JOB_SHARE):
            self._crash_soon()
        delay = self._duration_ns("job", self.case.settings.job_us, self.disk.slowdown_factor)
        late = self.stream.chance(self.case.settings.job_late)
        if not late and not self._run_job(job):
            return
        self.world.after(delay, self._job_done, self.generation, job, late)

    def _run_job(self, job: Job) -> bool:
        """Execute a storage job. Return False if it has met damage, which ends the process."""
        try:
            job.run()
        except EngineError as error:
            self._on_engine_error(error)
            return False
        return True

    def _job_done(self, generation: int, job: Job, run: bool) -> None:
        """Report a storage job as done. With `run`, it has not been executed yet, so execute it first."""
        if generation != self.generation or self.host is None:
            return
        if self.hung_work is not None:
            self.hung_work[DiskWork.ENGINE] = (
                self.world.now_ns,
                partial(self._job_done, generation, job, run),
            )
            return
        if run and not self._run_job(job):
            return
        check_readable(self.engine, self.host.config.formats, self.number)
        self._report_job(generation, job)

    def _report_job(self, generation: int, job: Job) -> None:
        if self.host is not None:
            self.deliver(generation, self.host.on_job_done, job.number)
