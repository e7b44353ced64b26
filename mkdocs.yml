site_name: comity
site_description: A replicated key-value store that speaks the Redis protocol
strict: true
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
hooks:
  - tools/docs/source_links.py
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: decisions/0*.md
nav:
  - Home: README.md
  - Getting started:
      - Installation: getting-started/installation.md
      - Quick start: getting-started/quick-start.md
      - Migrating from Redis: getting-started/migrating-from-redis.md
      - Migrating from etcd: getting-started/migrating-from-etcd.md
      - Importing data: getting-started/importing-data.md
  - Concepts:
      - Guarantees: concepts/guarantees.md
      - Keyspaces and replication modes: concepts/replication-modes.md
      - Consistency: concepts/consistency.md
      - Transactions: concepts/transactions.md
      - Sharding: concepts/sharding.md
      - Architecture: concepts/architecture.md
      - Glossary: concepts/glossary.md
  - Developing:
      - Clients and failover: developing/clients-and-failover.md
      - Retrying writes: developing/retries.md
      - Redis Cluster clients: developing/cluster-clients.md
      - Numbered databases: developing/databases.md
      - Frameworks: developing/frameworks.md
      - Python client: developing/python-client.md
      - Embedded mode: developing/embedded.md
      - Testing an application: developing/testing.md
      - Scripts: developing/scripts.md
      - Blocking commands: developing/blocking-commands.md
      - JSON and search: developing/json-and-search.md
      - Bloom filters: developing/bloom-filters.md
      - Pub/Sub: developing/pubsub.md
      - Change feed: developing/change-feed.md
      - Caching and eviction: developing/caching.md
      - Leases: developing/leases.md
  - Library:
      - library/README.md
      - Replicated objects: library/replicated-objects.md
      - Waiting for changes: library/waiting-for-changes.md
      - Replicated containers and values: library/replicated-values.md
      - Coordination: library/coordination.md
      - Web servers and forks: library/web-servers.md
      - Clocks: library/clocks.md
      - Quorums: library/quorums.md
      - Partitioners: library/partitioners.md
      - Failure detectors: library/failure-detectors.md
      - Load balancers: library/load-balancers.md
      - Eventual consistency: library/eventual-consistency.md
      - Authentication: library/authentication.md
      - Two-phase commit: library/two-phase-commit.md
      - Connection pools: library/connection-pools.md
      - Tracing: library/tracing.md
      - Paxos: library/paxos.md
      - Simulated cluster: library/simulated-cluster.md
      - Testing a service in simulation: library/testing-asyncio-programs.md
  - Operating:
      - Deployment: operating/deployment.md
      - Kubernetes and Docker: operating/kubernetes.md
      - Sizing: operating/sizing.md
      - Performance: operating/performance.md
      - Security and threat model: operating/security.md
      - TLS and mTLS: operating/tls.md
      - Users and ACLs: operating/access-control.md
      - Encryption at rest: operating/encryption-at-rest.md
      - Monitoring: operating/monitoring.md
      - Dashboard and key browser: operating/dashboard.md
      - Runtime configuration: operating/runtime-configuration.md
      - Backup and point-in-time recovery: operating/backup.md
      - Standby cluster: operating/standby.md
      - Exporting data: operating/exporting-data.md
      - Scaling: operating/scaling.md
      - Stopping and starting: operating/stopping.md
      - Gateways: operating/gateways.md
      - Scrubbing and repair: operating/scrubbing-and-repair.md
      - Replacing or rebuilding a node: operating/replacing-a-node.md
      - Disaster recovery: operating/disaster-recovery.md
      - Rolling upgrades: operating/upgrades.md
      - Clocks: operating/clocks.md
      - Byzantine keyspaces: operating/byzantine-keyspaces.md
      - External backends: operating/external-backends.md
      - Troubleshooting: operating/troubleshooting.md
  - Verifying:
      - History checker: verifying/history-checker.md
      - Simulator: verifying/simulator.md
      - Simulated measurements: verifying/measurements.md
      - Chaos testing: verifying/chaos-testing.md
      - etcd and PostgreSQL: verifying/etcd-and-postgresql.md
      - Model checker: verifying/model-checker.md
      - Workbench: verifying/workbench.md
      - Writing a protocol: verifying/writing-a-protocol.md
  - Learning:
      - Tour: learning/tour.md
      - Replication modes tutorial: learning/replication-modes-tutorial.md
      - Consistency anomalies: learning/consistency-anomalies.md
      - Laboratory: learning/laboratory.md
      - Course:
          - course/README.md
          - course/1-clocks.md
          - course/2-broadcast.md
          - course/3-crdts.md
          - course/4-checker.md
          - course/5-abd.md
          - course/6-commit.md
          - course/7-paxos.md
          - course/8-byzantine.md
          - course/grading.md
      - Distributed-systems concepts: learning/distributed-systems-concepts.md
      - Logical clocks: learning/logical-clocks.md
      - Failure detectors: learning/failure-detectors.md
  - Reference:
      - Commands: reference/commands.md
      - Differences from Redis: reference/redis-differences.md
      - How commands are executed: reference/execution.md
      - JSON and search in detail: reference/search.md
      - etcd's API: reference/etcd-api.md
      - Replication modes in detail: reference/modes.md
      - Features by replication mode: reference/features.md
      - Valkey compatibility: reference/compatibility.md
      - Command line: reference/cli.md
      - Import in detail: reference/import.md
      - Configuration: reference/configuration.md
      - Values and URLs: reference/values.md
      - Python API: reference/python-api.md
      - Library: reference/library.md
      - Coordination in detail: reference/coordination.md
      - Diverging copies of an object: reference/divergence.md
      - Errors: reference/errors.md
      - Mode options: reference/mode-options.md
      - Limits: reference/limits.md
      - Deployment in detail: reference/deploy.md
      - Node errors: reference/node-errors.md
      - Node failures and recovery: reference/node-recovery.md
      - Backups, standbys and exports: reference/backups.md
      - Security details: reference/security.md
      - Byzantine fault tolerance: reference/byzantine.md
      - External backend details: reference/external-backends.md
      - INFO and MEMORY: reference/info.md
      - Metrics: reference/metrics.md
      - Alerts: reference/alerts.md
      - Monitoring details: reference/monitoring.md
      - Formats: reference/formats.md
      - Upgrading from earlier releases: reference/earlier-releases.md
      - Public interfaces: reference/public-interfaces.md
      - Consistency models: reference/consistency-models.md
      - History files: reference/histories.md
      - Schedules: reference/schedules.md
      - Benchmarks: reference/benchmarks.md
      - Test evidence: reference/test-evidence.md
  - Contributing:
      - Life of a command: contributing/life-of-a-command.md
      - Source guide: contributing/source-guide.md
      - Design decisions: decisions/README.md
