"""The logic of the operator's commands. Their options and output are in `comity.cli`.

The larger commands have a folder each:

    Running nodes   deploy/     every task of a cluster's life, over SSH; the largest part
                    hosts/      the installers and systemd units that `deploy/` uses
                    local/      a cluster on this machine
    Recovery        restore/    restores and undoes from a backup
                    rebuild/    replaces a damaged node
    Moving data     importer/   copies keys in, and `follow/` keeps copying until a cutover
                    export/     writes them out, and `diff/` compares two servers
                    transfer/   the bulk reader and writer that these share
    Diagnosis       doctor/     checks a machine and a cluster
                    probe/      checks a running cluster's guarantees

The other modules, by subject:

    Reaching a cluster   cluster_lookup, profile, login, own_node, server_identity
    Talking to it        node_choice, redis_connection, admin_http, outcomes, reply_text
    Its state            node_status, old_servers, keyspace_status, copy_progress, settled
    Changing it          member_checks, gateway, charter, keyspace_creation, backend_upgrade
    Backups              backup_control, backup_common, backup_place
    Diagnosis            scrub, support_bundle, audit_logs
    Clients              shell, bench, connecting
    Child processes      processes, progress_file, stopwatch
    Messages             errors, manual, manual_search
"""
