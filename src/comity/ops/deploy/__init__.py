"""`comity deploy`: the tasks of a cluster's life, done over SSH from the administration machine.

| Module | Job |
|---|---|
| `host`, `remote.probe` | run a script on a host as root, and read the host's facts |
| `ssh`, `login_shell` | log in once, and get past any login shell and greeting |
| `backup_environment`, `target_check` | check the backup's variables, and try its target |
| `deployment` | the PKI directory, its nodes and their hosts |
| `description`, `own_settings` | what the cluster should be, and how two copies of that merge |
| `records`, `observation`, `adoption` | update the description and its copies, before and after each task |
| `node_folders`, `backup_service` | give a host its settings and master key, and change the backup |
| `cluster` | query the running cluster, guard its majority, wait for it and test it |
| `checks` | refuse a host that is the wrong one, or is not ready |
| `faults` | say why a server does not serve, and which step helps |
| `programs` | put a release on a host, and select the one that its services run |
| `survey` | the members of a running cluster, with their hosts checked |
| `services`, `node_settings`, `admin_profile` | steps that several tasks share |
| `roles`, `gateways` | tell gateways from servers, and keep them from holding up a task |
| `fronts` | run an etcd front beside each server |
| `rolling`, `startup` | restart one node at a time, and check that it can start |
| `offline_upgrade` | upgrade a cluster below the floor: stop all nodes, and copy their directories |
| `power` | stop the whole cluster with a complete backup, and start it |
| `shared_hosts` | the shards of a new cluster with several nodes on each host |
| `agent`, `remote.agent_program` | read the backup and move a node's data on a host |
| `target_access`, `target_copy` | keep the description, and links to later backups, in a backup's target |
| `restore/` | the parts of a restore |
| `remote/` | the programs that run on a host |
| `drafts` | plan on a copy of the deployment |
| `plan` | show the steps, ask, and run them |

A task is a function `plan_TASK(deployment, ...) -> Plan` in a module of its own, and a `@task` in
`comity.cli.deploy`. The function only reads. It checks everything, raises `CommandError` to refuse, and adds
the steps that remain. It derives them from the hosts and the cluster, so that an interrupted task can be
repeated. A step that takes a node away calls `Cluster.require_majority_without` again just before it does,
and the last step is `Cluster.verify`.

The commands for upgrades and restores are in `comity.cli.deploy_releases`, and those that configure, stop,
start or remove nodes in `comity.cli.deploy_nodes`.
"""
