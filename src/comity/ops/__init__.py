"""The logic of the operator's commands. Their options and output are in `comity.cli`.

| Subject | Main modules |
|---|---|
| Reaching a cluster | `cluster_lookup`, `profile`, `login`, `redis_connection`, `admin_http` |
| Its state | `node_status`, `keyspace_status`, `settled` |
| Running nodes | `local` on this machine, `hosts` for the installers, `deploy` over SSH |
| Members | `member_checks`, `gateway`, `rebuild`, `charter` |
| Backups | `backup_control`, `backup_common`, `restore` |
| Moving data | `importer`, `follow`, `export`, `diff`, and the bulk writer in `transfer` |
| Diagnosis | `doctor`, `probe`, `scrub`, `support_bundle`, `audit_logs` |
| Clients | `shell`, `bench`, `connecting` |
"""
