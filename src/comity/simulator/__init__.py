"""Deterministic simulation: real nodes run in virtual time under faults, and their results are checked.

A `settings.Case` determines a run completely. Apart from `campaign` and the final restores, nothing uses a
real clock, a global random generator or a real disk.
From the top layer down (`pyproject.toml` has the exact order):

- `campaign` runs many seeds, optionally restricted to a `scenario`, and reports their `coverage`. `preflight`
  first checks that the protocol starts. `shrinking` minimizes a failing case, which `schedule_text` and
  `diagrams` present. `two_phase` compares two variants of two-phase commit.
- `generate` derives a case from a seed, and runs it. `workload_table` lists the further workloads.
- Each further workload has its own plan, clients and checks. `rounds` sends random `commands`, and compares
  the replies with the `model` of one Redis server. `modes` checks the guarantees of paxos, quorum, gossip,
  byzantine and engine keyspaces. `load` checks progress on limited hardware. `crowds` brings the shortcuts of
  a busy node under faults. `bystanders` checks that trouble stays in its shard. `lookalikes` checks that a
  node groups only requests that are alike. `queues` checks that graceful restarts lose no job.
  `sentinels` checks Sentinel's answers and events. `attachments` passes the rows of an external backend
  from cluster to cluster. `rollbacks` puts disks back to earlier copies. `rewinds` does that to most
  or all servers, while other nodes and the readers of feeds remember the abandoned history.
  `messages` checks what the processes of one backend tell each other.
  `revisions` checks the map behind etcd's API. `sweeps` runs scripts while keys expire.
  All use the operator of `harness`.
- `logs` plans basic cases whose faults aim at elections, catching up and stored logs.
- `combined` runs transactions, migrations and flushes at once, beside the real backup of `backups`.
- `leftovers` checks after each run that no state outlives its retention.
- `mutants` are deliberate bugs that the checks must find. `plugins` registers external protocols.
- `causes` requires a cause for each error and delay, in all of these workloads.
- `simulation` runs the basic clients of `workloads` under `faults`, with optional `scrubs`, and checks their
  histories. `byzantine_simulation` extends it to keyspaces with a charter.
- `state_checks` checks transactions, retries, migrations and stored state as the replicas apply entries.
- `runtime` has the simulated clocks, network, disks and processes. A process may be `byzantine`, or run the
  `previous_release`. The `oracle` checks safety during the run, and `oracles` the rules of Raft and the WAL.
- `settings`, `sim_profiles` and `errors` define a run's inputs and violations.

To add a fault, write a method of `faults.injector.Nemesis` and list its name in `faults.injector.KINDS` and
`scenario.FAMILIES`. A new retry path gets a line in `faults.steps.paths`. To add a client operation, handle
it in `workloads.clients` and give it a weight in `workloads.plan`. A protocol's simulation profiles are in
its own package.
"""
