"""The options of the failure detectors. Durations are in nanoseconds; invalid values raise `ValueError`."""

from comity.replica.options import Options
from comity.units import MILLISECOND_NS, SECOND_NS


class HeartbeatOptions(Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of the fixed-timeout heartbeat detector."""

    # The time between heartbeats.
    interval_ns: int = SECOND_NS
    # The silence after which a member is suspect.
    suspect_ns: int = 2500 * MILLISECOND_NS
    # The silence after which a member is dead.
    dead_ns: int = 5 * SECOND_NS
    # The limit on other members.
    max_members: int = 2000

    def __post_init__(self) -> None:
        self.check("heartbeat")
        if self.suspect_ns <= self.interval_ns:
            raise ValueError(
                f"heartbeat option suspect_ns ({self.suspect_ns}) must be above interval_ns "
                f"({self.interval_ns}), or every member is suspected between two heartbeats"
            )
        self.at_least("heartbeat", "dead_ns", "suspect_ns")


class PhiOptions(Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of the phi accrual detector (Hayashibara 2004)."""

    # The time between heartbeats, and the initial estimate of their mean interval.
    interval_ns: int = SECOND_NS
    # The phi thresholds for suspect and dead. With normally distributed intervals and no loss, phi 3 is wrong
    # once in 10**3 heartbeats, and phi 8 once in 10**8.
    suspect: float = 3.0
    dead: float = 8.0
    # The number of inter-arrival times kept per member.
    window: int = 1000
    # A floor on the standard deviation, without which the first delay on a very regular network would be
    # fatal. With a quarter of the interval, one lost heartbeat causes only suspicion.
    min_std_ns: int = 250 * MILLISECOND_NS
    # Added to the mean interval to tolerate known pauses; 0 as in the paper.
    pause_ns: int = 0
    # The limit on other members.
    max_members: int = 2000

    def __post_init__(self) -> None:
        self.check("phi", ("pause_ns",))
        if not 0.5 <= self.suspect <= self.dead <= 10_000:
            raise ValueError(
                "phi options must have 0.5 <= suspect <= dead <= 10000 (below 0.5 a member that is on time "
                f"is suspected), not suspect={self.suspect} and dead={self.dead}"
            )
        if self.window < 2:
            raise ValueError(f"phi option window must be 2 or more to compute a deviation, not {self.window}")


class SwimOptions(Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of SWIM (Das, Gupta & Motivala 2002) with Lifeguard (Dadgar, Phillips & Currey 2018)."""

    # The protocol period T'.
    interval_ns: int = SECOND_NS
    # The wait for a direct ping's ack before probing indirectly.
    timeout_ns: int = 500 * MILLISECOND_NS
    # k, the number of members that probe indirectly.
    indirect: int = 3
    # The minimum suspicion timeout is alpha * max(1, log10(members)) periods.
    alpha: int = 5
    # With `dynamic_suspicion`, the maximum suspicion timeout is beta times the minimum.
    beta: int = 6
    # K, the number of independent suspicions that reduce the timeout to its minimum.
    confirmations: int = 3
    # S, the limit of the local health score.
    health_max: int = 8
    # The percentage of `timeout_ns` after which an indirect prober sends a nack.
    nack_percent: int = 80
    # The next three options are Lifeguard's components. With all of them off, this is plain SWIM.
    local_health: bool = True
    dynamic_suspicion: bool = True
    buddy: bool = True
    # Lambda: each update is sent retransmit * ln(members + 1) times.
    retransmit: int = 3
    # The limit on the updates in one message.
    max_piggyback_bytes: int = 512
    # Ping one dead member every this many periods, so that partitions heal; 0 for never.
    reconnect_periods: int = 10
    # The limit on concurrent indirect probes for other nodes. Further requests are dropped.
    max_relays: int = 64
    # Whether nodes become members through gossip, and not only through `add_member` or `set_members`.
    open_group: bool = False
    # The limit on other members, including dead ones.
    max_members: int = 2000

    def __post_init__(self) -> None:
        self.check("swim", ("indirect", "confirmations", "health_max", "reconnect_periods"))
        if self.interval_ns < 2 * self.timeout_ns:
            raise ValueError(
                f"swim option interval_ns ({self.interval_ns}) must be at least twice timeout_ns "
                f"({self.timeout_ns}) to leave time for indirect pings"
            )
        if self.nack_percent >= 100:
            raise ValueError(
                f"swim option nack_percent must be below 100, not {self.nack_percent}: "
                "a nack must arrive before the probe times out"
            )
        if self.max_piggyback_bytes < 64:
            raise ValueError(
                f"swim option max_piggyback_bytes must be 64 or more, not {self.max_piggyback_bytes}: "
                "one membership update must fit"
            )


class GrayOptions(Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The thresholds for detecting gray failures."""

    # A disk becomes slow at this multiple of the other disks' median latency.
    slow_factor: int = 8
    # A slow disk recovers below this multiple. The gap provides hysteresis.
    well_factor: int = 3
    # A latency below this is never slow.
    floor_ns: int = 20 * MILLISECOND_NS
    # How long a symptom must persist before it counts.
    enter_ns: int = 5 * SECOND_NS
    # How long a symptom must be absent before it clears.
    leave_ns: int = 15 * SECOND_NS
    # A link with traffic within this time is working.
    fresh_ns: int = 2500 * MILLISECOND_NS
    # A link without traffic for this long is broken.
    silent_ns: int = 5 * SECOND_NS
    # Older reports are ignored, and the node's liveness is left to the other detectors.
    stale_ns: int = 5 * SECOND_NS
    # The limit on reporting nodes. The work is quadratic in their number.
    max_members: int = 128

    def __post_init__(self) -> None:
        self.check("gray")
        if not 1 <= self.well_factor < self.slow_factor:
            raise ValueError(
                f"gray option well_factor ({self.well_factor}) must be below slow_factor "
                f"({self.slow_factor}), or a disk's status would flap"
            )
        if self.silent_ns <= self.fresh_ns:
            raise ValueError(
                f"gray option silent_ns ({self.silent_ns}) must be above fresh_ns ({self.fresh_ns})"
            )


PLAIN_SWIM = SwimOptions(local_health=False, dynamic_suspicion=False, buddy=False)
"""SWIM without Lifeguard."""
