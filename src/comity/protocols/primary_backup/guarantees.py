"""The consistency and availability guarantees of primary-backup, in sync and async mode."""

from msgspec.structs import replace

from comity.protocols.primary_backup.options import EVERY, LEASE, PrimaryBackupOptions
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION, Guarantees
from comity.replica.guarantees import ANYWHERE, PRIMARY, RoundTrips, log_staleness, of_all_replicas

SINGLE_REPLICA = "not applicable: the keyspace has only one replica"


def promise(options: PrimaryBackupOptions, replicas: int) -> Guarantees:
    """Return the guarantees of a primary-backup keyspace with these options and this many replicas."""
    return _sync_mode_guarantees(options, replicas) if options.sync else _async(options, replicas)


def _sync_mode_guarantees(options: PrimaryBackupOptions, replicas: int) -> Guarantees:
    """Return the guarantees of sync mode, where every replica has a write before it is acknowledged."""
    alone = replicas == 1
    lease = options.reads == LEASE
    write: RoundTrips = (0, 0) if alone else (1, 2)
    read: RoundTrips = (0, 0) if alone else (0, 1) if lease else (1, 2)
    wait_ns, drift_ppm = options.lease_ns if lease and not alone else 0, options.clock_drift_ppm
    return replace(
        of_all_replicas(replicas, read=read, write=write, lease_wait_ns=wait_ns, drift_ppm=drift_ppm),
        pacelc_reason=(
            "a write is acknowledged once the primary and every backup have it on disk. A linearizable "
            "read is served "
            + (
                "while the primary holds a lease from every backup"
                if lease
                else "once every backup has confirmed the primary"
            )
            + ". A partitioned replica is removed from the active set and serves neither"
        ),
        convergence_ns=options.lease_ns + options.silent_ns + options.heartbeat_ns,
        staleness=(
            f"{log_staleness(options.eager_commit, options.commit_notify_ns)}. "
            "On a partitioned replica, the lag grows until the partition heals"
        ),
        minority=(
            SINGLE_REPLICA
            if alone
            else "writes and linearizable reads fail at the request deadline. Weaker reads return the data "
            "from before the partition"
        ),
    )


def _async(options: PrimaryBackupOptions, replicas: int) -> Guarantees:
    """Return the guarantees of async mode, where only the primary's disk has an acknowledged write."""
    alone = replicas == 1
    write: RoundTrips = (0, 0) if alone else (0, 1)
    bounds = _loss_limit_phrases(options)
    bound = (
        f"at most {' and at most '.join(bounds)}"
        if bounds
        else "unlimited (set the option loss_entries or loss_bytes to limit it)"
    )
    instead = "Use primary-backup with mode=sync, raft, chain or paxos"
    gone = "a failover loses acknowledged writes that the new primary has not received"
    return Guarantees(
        levels=(EVENTUAL,),
        refusals={
            LINEARIZABLE: f"{gone}, and a partitioned primary keeps serving for a while. {instead}",
            SEQUENTIAL: f"{gone}, even if clients have already read them. {instead}",
            CAUSAL: f"{gone}, even if later writes depend on them. {instead}, or gossip",
            SESSION: (
                f"{gone}, so a session can lose writes that it has made or read. {instead}, or gossip, or "
                "quorum with sloppy=false"
            ),
        },
        partition="A",
        otherwise="L",
        pacelc_reason=(
            "the primary acknowledges writes without waiting for a backup. During a partition it keeps "
            "accepting writes, while the metadata group may promote a backup on the other side. The old "
            "primary's writes are then lost. Only a side without a primary rejects writes"
        ),
        read_quorum=1,
        write_quorum=1,
        crash_faults=replicas - 1,
        read_round_trips=(0, 0),
        write_round_trips=write,
        reads=ANYWHERE,
        writes=PRIMARY,
        stale=True,
        control_group=True,
        convergence_ns=options.silent_ns + options.heartbeat_ns,
        loses=not alone,
        loss_entries=0 if alone else options.loss_entries,
        loss_bytes=0 if alone else options.loss_bytes,
        loss=(
            "there is no backup replica, so acknowledged writes are lost only if the disk is lost"
            if alone
            else "a failover loses the acknowledged writes that the new primary has not received. The loss "
            f"is {bound}{_loss_limit_scope(options) if bounds else ''}"
        ),
        staleness=(
            "reads are never stale with one replica"
            if alone
            else "a backup usually lags the primary by slightly more than one network message. On a "
            "partitioned primary and the backups on its side, the lag grows until the partition heals"
        ),
        minority=(
            SINGLE_REPLICA
            if alone
            else "if the primary is on this side, it keeps acknowledging writes"
            + (f" until {' or '.join(bounds)} are {_lagging_backups_phrase(options)}" if bounds else "")
            + ". Those writes are lost when a backup is promoted. Without the primary, writes fail at "
            "the request deadline"
        ),
        majority=(
            "the side with a majority of the metadata group keeps the primary if it can reach it. "
            "Otherwise that group detects the failure and promotes the most up-to-date backup"
        ),
    )


def _loss_limit_phrases(options: PrimaryBackupOptions) -> list[str]:
    """Return the configured loss limits as phrases. A log entry holds the commands of one turn."""
    bounds = []
    if options.loss_entries:
        entries = "1 entry" if options.loss_entries == 1 else f"{options.loss_entries:,} entries"
        bounds.append(f"{entries} of the log")
    if options.loss_bytes:
        bounds.append("1 byte" if options.loss_bytes == 1 else f"{options.loss_bytes:,} bytes")
    return bounds


def _loss_limit_scope(options: PrimaryBackupOptions) -> str:
    """Return a phrase that says for which promoted backup the loss limit holds."""
    if options.loss_counts == EVERY:
        return ", whichever backup is promoted"
    return (
        " if the most up-to-date backup is promoted (with loss_counts=every, the limit holds for any backup)"
    )


def _lagging_backups_phrase(options: PrimaryBackupOptions) -> str:
    """Return a phrase that says which backups must lag before a partitioned primary stops writing."""
    return "missing on any backup" if options.loss_counts == EVERY else "missing on every reachable backup"
