"""The deliberate breaks of what the last release documented. The next release empties the list.

A break needs a gain for users, and a step on the upgrade page. It also names what the guards then find.
"""

import re
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Break:
    gain: str
    step: str
    """Words of the step, as the last release's section of `docs/operating/upgrades.md` has them."""
    interfaces: tuple[str, ...] = ()
    """Regular expressions for the lines that `test_public_surface.py` prints."""
    tests: tuple[str, ...] = ()
    """IDs of the release's tests that fail, with or without their parameters."""
    blocks: dict[str, tuple[str, str]] = field(default_factory=dict)
    """A Python block of the release's manual -> a text in it, and what the step replaces it with."""
    edits: dict[str, tuple[str, str]] = field(default_factory=dict)
    """A folder of the release's tests -> a regular expression, and what the step replaces it with."""


def released(path, *names):
    return tuple(f"tests/unit/{path}::test_{name}" for name in names)


BREAKS = [
    Break("Every user runs the Python that is tested", "comity now needs Python 3.14"),
    Break("A script cannot exhaust a node's memory", "A Lua script is aborted once it holds over 256 MiB"),
    Break("A search finds what Redis finds", "New search indexes stem words"),
    Break("A temporary index leaves no documents", "pass `ONIDLE KEEP`"),
    Break("No search omits a document for its size", "Searches find documents that are too large to index"),
    Break(
        "A flush empties what it says",
        "Flushes empty the keyspaces that you create",
        interfaces=(r".*flushall-keyspaces",),
    ),
    Break("No subscriber misses a message unnoticed", "Pub/Sub needs a majority"),
    Break(
        "No tool misreads an old node",
        "The tools need nodes of 0.8.0 or later",
        interfaces=("error phrase: '`ANALYSIS`' is gone",),
    ),
    Break("A listing is complete", "a listing covers all keyspaces"),
    Break("No way back stays open by neglect", "The upgrade finalizes itself after a day"),
    Break("A chain's reads depend on no clock", "`KEYSPACE ALTER NAME OPTION reads lease`"),
    Break("No replica returns an expired key", "a read of a key whose TTL has ended fails"),
    Break("HAProxy rejects revoked certificates", "copy `revoked.crl`"),
    Break("Encryption follows the data", "A clear-text copy of encrypted data"),
    Break("Passwords follow the data", "`--without-passwords`"),
    Break("No copy lacks a backend's keys unnoticed", "`--skip-external`"),
    Break("No copy loses siblings unnoticed", "`--drop-siblings`"),
    Break("A restore keeps the latest writes", "`--partial` or `--at`"),
    Break("A restore revives no access", "`--users latest`"),
    Break("A database is restored whole", "`--keyspace default`"),
    Break("An export has every acknowledged write", "an unreachable leaderless replica"),
    Break("An import undoes no write", "`--overwrite`"),
    Break("An import leaves no database behind", "To leave other databases behind"),
    Break("An import weakens no source", "`--count-as-replica`"),
    Break("A promotion keeps every write that it can", "`--allow-loss`"),
    Break("Removing a member loses no keyspace", "`accept_loss`"),
    Break("A gateway stores no data by default", "`--with-database-0`"),
    Break("A backup outlives the nodes' hosts", "A backup on a node's host"),
    Break(
        "A new host protects its key as the others do",
        "A host that lacks the source of the others' encryption key",
    ),
    Break("A new user has no permissions", "A user without rules"),
    Break("No user is replaced by accident", "To replace a user"),
    Break("A node can start after a rotation", "A key file that the node cannot read"),
    Break("A revocation is in force when the command ends", "`--offline`"),
    Break("Empty nodes never replace a cluster", "needs every node in `--members`"),
    Break(
        "A reported save has a file",
        "`SAVE` and `BGSAVE` fail without `--export-dir`",
        interfaces=("log event: save ignored ",),
    ),
    Break("Only one cluster accepts writes", "`promote` blocks the writes of a primary"),
    Break("A restored copy leaves production alone", "`--keep-reporting`"),
    Break("Exit code 0 means that all data arrived", "An import exits with 1"),
    Break("Access ends with a reset", "Removing a user's password ends its tokens"),
    Break("Streams end with the right to them", "A connection closes when its user loses the right"),
    Break("A login goes only to the cluster", "With a CA, the tools trust no other authority"),
    Break("A webhook's secret stays hidden", "`CONFIG GET` hides the paths"),
    Break("A notification says what was resolved", "A webhook's `text` names the alert"),
    Break("A new charter has every fix", "`comity charter create` uses the cluster's format"),
    Break("An encrypted directory has no key in clear text", "`comity encryption-keys cluster-key`"),
    Break("A benchmark overwrites nothing", "`comity bench` uses keys of its own"),
    Break("Acknowledged writes are durable on PostgreSQL", "comity's commits are synchronous"),
    Break("A pause stops all writes", "`CLIENT PAUSE` covers all nodes"),
    Break("WAIT waits", "`WAIT` and `WAITAOF` block until their timeout"),
    Break("No idle time is made up", "`OBJECT IDLETIME` is an error"),
    Break("A limit halves no transaction", "another limit that is lower than Redis's"),
    Break("An old copy loses no acknowledged write", "A restarted `gossip` replica takes no write"),
    Break("No memory limit is ignored", "A `maxmemory` that a keyspace's mode ignores"),
    Break("No notification is missing unnoticed", "`comity-partial-notifications yes`"),
    Break("Jedis repeats no write in an outage", "`comity-short-deadlines no`"),
    Break("A path means what it says", "A path that begins with `~`"),
    Break(
        "No encoding is guessed",
        "Save it as UTF-8",
        tests=(
            "tests/unit/checkers/test_json_lines.py::test_malformed_input_is_rejected_with_file_line_and_reason"
            r"[\x00\x01\x02-0-unrecognized history format]",
        ),
    ),
    Break("A list means what it says", "A list with the wrong separator"),
    Break("A backup's variables mean what they say", "A line of `--backup-env`"),
    Break(
        "A pipeline keeps its order across shards", "For a bulk load, send `CLIENT SETINFO COMITY-ORDER any`"
    ),
    Break("No command on several keys runs in parts at a limit", "delete fewer keys at a time"),
    Break("No host of a node is dropped", "Write `N=HOST,HOST`"),
    Break("New users protect something", "`--close-default` or `--keep-default`"),
    Break("An error shows no key to a restricted user", "count a script's own error codes as `ERR`"),
    Break(
        "No two containers share their data",
        "A replicated container without a name",
        tests=(
            *released("blocks/replicated/test_copy.py", "only_a_container_without_a_name_warns"),
            *released(
                "blocks/replicated/test_waiters.py", "proxy_from_a_with_block_says_where_to_wait[deque]"
            ),
        ),
    ),
    Break("No class opens another's object", "A replicated class without a name that has moved"),
    Break("No default replaces a stored value", "A replicated class or record that lacks a stored field"),
    Break(
        "A crash changes no acknowledged value",
        "A replicated method that has changed, or can reach a clock or randomness",
        tests=(
            *released(
                "blocks/replicated/test_changed_code.py",
                "call_that_a_faulty_release_has_failed_stays_failed_after_the_rollback[large]",
                "other_result_for_an_equal_state_stops_no_copy[large]",
                "only_the_call_that_would_now_succeed_is_left_out[large]",
                "copy_that_diverged_while_its_module_was_importing_starts_again",
                "state_that_was_built_while_its_module_was_importing_is_built_again",
            ),
            *released(
                "blocks/replicated/test_copy.py", "replay_with_another_result_warns_once_and_names_the_method"
            ),
            *released(
                "blocks/replicated/test_limits.py",
                "snapshot_fails_if_the_copy_whose_state_counts_cannot_encode_it",
            ),
        ),
    ),
    Break("No notification is missing", "Send `CONFIG SET notify-keyspace-events` before `MULTI`"),
    Break(
        "No unit is guessed",
        "Write `milliseconds=60`",
        interfaces=(r"python .* .expire\(\) moved `milliseconds`",),
    ),
    Break(
        "A store opens the directory that was meant",
        "Pass only the directory that holds the data",
        tests=released("blocks/test_natural_arguments.py", "open_keeps_its_directory_and_warns"),
    ),
    Break(
        "No argument is ignored",
        "An argument that caused a `UserWarning`",
        tests=released(
            "blocks/test_natural_arguments.py",
            "single_address_still_counts_as_two_nodes_and_warns",
            "partitioner_warns_of_weights_in_place_of_ports",
        )
        + released(
            "client/test_addresses.py",
            "keyword_that_a_url_overrides_causes_a_warning",
            "keyword_that_a_pool_overrides_causes_a_warning",
        ),
    ),
    Break(
        "A client with a CA uses TLS",
        "A client with a certificate but no `ssl=True`",
        tests=released("client/test_addresses.py", "switch_that_is_the_text_false_causes_a_warning"),
    ),
    Break("A client repeats no write", "It sends each write once"),
    Break(
        "Paxos chooses one value across restarts",
        "Pass both `state` and `save`",
        tests=released(
            "blocks/test_paxos.py",
            "proposer_outbids_a_rival_after_one_rejection_and_adopts_none",
            "repeated_stale_and_foreign_promises_do_not_count",
            "failed_save_gives_no_message_and_is_tried_again",
            "copy_continues_independently",
            "threads_share_acceptors",
            "no_message_is_returned_if_save_only_starts_to_save",
            "wrong_argument_is_rejected[belongs to 'a']",
            "wrong_argument_is_rejected[an acceptor's state]",
            "wrong_argument_is_rejected[save must be]",
            "wrong_argument_is_rejected[as a dict]",
            "wrong_argument_is_rejected[prepare or accept]",
        )
        + released(
            "blocks/test_natural_arguments.py",
            "argument_works_like_its_plain_form_or_is_rejected[node-paxos]",
        ),
        blocks={"paxos#0": ("PaxosAcceptor(each)", "PaxosAcceptor(each, state=None, save=None)")},
    ),
    Break(
        "A restarted proposer repeats no ballot",
        "call `prepare` again if it is rejected",
        blocks={
            "paxos#0": (
                "    accept = proposer",
                "    prepare = proposer.prepare()\n"
                "    for acceptor in reachable:\n"
                "        proposer.receive(acceptor.receive(prepare))\n"
                "    accept = proposer",
            )
        },
    ),
    Break(
        "A restarted CRDT replica loses no write",
        "pass `sole_writer=True`",
        tests=released("blocks/test_crdts.py", "reused_integer_id_is_reported")
        + released("blocks/test_stored_forms.py", "state_is_written_and_read_as_released"),
    ),
    Break(
        "A revoked token is valid nowhere",
        "Pass the same `revocations=`",
        tests=released("blocks/test_tokens.py", "pickled_signer_keeps_its_key_and_revocations")
        + released("blocks/test_stored_forms.py", "token_is_issued_and_verified_as_released"),
        blocks={"authentication#0": ("secrets.token_hex())", "secrets.token_hex(), revocations={})")},
    ),
    Break(
        "A quorum counts no failure",
        "Map each node to `True`, `False` or an exception",
        tests=released("blocks/test_quorums.py", "failed_reply_does_not_count"),
    ),
    Break(
        "A quorum takes no reply for an ID",
        "`dict.fromkeys(names, True)`",
        tests=released(
            "blocks/test_natural_arguments.py",
            "argument_works_like_its_plain_form_or_is_rejected[collection-responses]",
            "generator_works_like_a_list[responses]",
            "argument_that_cannot_work_is_rejected[address or a reply]",
        ),
        blocks={"quorums#2": ('(["a"])', '(dict.fromkeys(["a"], True))')},
    ),
    Break("A pool lends no open transaction", "the pool rolls it back"),
    Break(
        "A failed leader hands over",
        "unless you pass `resign_on_error=False`",
        tests=released(
            "blocks/coordination/test_locks_and_elections.py",
            "leader_whose_callback_fails_keeps_the_lead_and_says_so",
        ),
    ),
    Break(
        "A lock's waiters are served in order",
        "Its holder no longer pauses",
        tests=released(
            "blocks/coordination/test_locks_and_elections.py",
            "acquire_pauses_only_if_it_leaves_no_gaps_and_may_wait[0-None-2]",
        ),
    ),
    Break("No two processes share a node ID", "Create it after the fork"),
    Break(
        "A history that passes could have failed",
        "A history without a read is `untested`",
        tests=(
            "tests/unit/blocks/coordination/test_locks_and_elections.py::test_other_keys_keep_their_history",
            "tests/unit/blocks/test_cluster_history.py::test_stale_read_is_caught_unless_its_key_has_no_history",
            "tests/unit/checkers/test_foreign_histories.py"
            "::test_failed_cas_observes_the_register_unless_it_names_another_error",
            "tests/unit/checkers/test_history.py::test_final_reads_expose_a_lost_acknowledged_write",
            "tests/unit/checkers/test_history.py::test_recorder_is_thread_safe",
            "tests/unit/checkers/test_linearizable.py::test_report_serializes_to_json",
        ),
        blocks={
            "history-checker#3": ("    ...", "    client.get('x')"),
            "simulated-cluster#1": ("assert check_history(cluster.history()).valid\n", ""),
        },
    ),
    Break("No verdict rests on a guess", "`--nil-read` or `--order`"),
    Break("`eventual` shows convergence", "`convergence=False`"),
    Break("A model's handlers run", "`Bounds(crashes=0, timeouts=0)`"),
    Break(
        "A model that holds could have failed",
        "A model is `nothing tested`",
        tests=("tests/unit/explorer/test_spec.py::test_search_agrees_with_reference",),
    ),
    Break(
        "No change to a fetched value vanishes",
        "write `item = copy.deepcopy(item)`",
        tests=(
            "tests/unit/blocks/test_crdts.py::test_values_are_copied_in_and_out",
            *released(
                "blocks/replicated/test_copy.py",
                "arguments_results_and_exceptions_share_nothing_with_the_state",
            ),
            *released(
                "blocks/replicated/test_encodings.py",
                "replicas_inside_and_outside_an_object_lose_no_increment",
            ),
            *released(
                "blocks/replicated/test_waiters.py",
                "wait_writes_nothing_and_runs_its_condition_once_for_each_state",
                "watch_yields_the_latest_value_that_differs_through_an_upgrade",
            ),
        ),
    ),
    Break(
        "A fetched value notices changes",
        "It is a subclass, so use `isinstance`",
        tests=released("blocks/replicated/test_pydantic.py", "parsed_values_reach_every_copy"),
    ),
    Break("No method's change to a CRDT vanishes", "Assign the value back"),
    Break("The workbench injects faults", "`--faults none`"),
    Break(
        "Each command and option has one name",
        "A removed command or option exits with code 2",
        interfaces=(r".*exit code: comity (status|keyspace list|bench) --json --(admin|node|port) ",),
    ),
    Break("A reverse range has the syntax of Redis", "`REVERSED` in `ZREVRANGE`"),
    Break(
        "Each module has one path, and importing comity installs no hook",
        "Python paths are below `comity`",
        interfaces=(
            r"python comity\.(console\.|lab\.|(protocols|simulator)\.outside\.|checkers\.pytest_plugin )",
            r"python comity\.replica\.(logged\.(disk|replay)|registers\.disk|promises|trials)\.",
        ),
    ),
    Break(
        "Each class has one name",
        "`History.recording`",
        interfaces=(r"python .*\.Hunt is gone", r"python .*\.History lost \.recording$"),
    ),
    Break(
        "A core's interface has only what the node uses",
        "the node ignored them",
        interfaces=(
            r"python comity\.replica\.Call is gone",
            r"python comity\.replica\.(Effects|Core) lost \.(call|answered|read_keys)$",
            r"python comity\.replica\.CoreContext .*(keys_of|may_stage_resync|may_offer_ballots)",
        ),
    ),
    Break(
        "Every new replicated object records its outcomes",
        "Stored objects of format 1 still open",
        interfaces=(r"python .*\.ReplicatedObject .*`format`",),
        tests=released("blocks/replicated/test_changed_code.py", "typo_does_not_become_permanent_in_format_1")
        + released(
            "blocks/replicated/test_copy.py",
            "outvoted_copy_of_format_1_stops_and_its_state_is_not_stored",
            "two_copies_of_format_1_that_differ_both_stop_and_a_third_decides",
            "copy_of_format_1_with_older_code_stops_instead_of_skipping_a_call",
        ),
        edits={"tests/unit/blocks/replicated/": (r"(, )?\bformat=\w+", "")},
    ),
    Break(
        "A workload of the simulator is named once",
        "Name the workload",
        interfaces=(r"python comity\.simulator\.(campaign\.Plan|mutants\.Mutant) lost",),
    ),
    Break(
        "A simulation finds what only a long or silent outage shows",
        "pass `kinds` and `longest_s`",
        tests=released(
            "blocks/programs/test_processes.py", "injected_faults_repeat_reach_every_kind_and_heal"
        ),
    ),
    Break(
        "A simulated test that passes has met a fault",
        "A test fails if its faults strike no work",
        tests=released("blocks/programs/test_misses.py", "fault_without_a_target_warns_and_passes"),
    ),
    Break("No simulated thread or task crashes unnoticed", "An exception that no code reads fails the run"),
    Break(
        "No module hides a race between processes",
        'Start them as `"module:function"`',
        tests=(
            *released(
                "blocks/programs/test_sockets.py",
                "thread_that_uses_the_connection_of_another_process_gets_a_warning",
            ),
            *released(
                "blocks/programs/test_thread_locks.py",
                "waiting_for_another_process_warns_and_its_kill_frees_the_lock",
            ),
        ),
    ),
    Break(
        "Celery's worker runs",
        "`select.epoll` works",
        tests=released(
            "blocks/programs/test_sockets.py", "other_protocol_fails_the_run_even_if_it_is_caught[epoll]"
        ),
    ),
    Break("A simulation finds races at calls that need not wait", "A process can stall without a fault"),
    Break("A plain test is simulated too", "A plain `def` test runs in virtual time"),
    Break("No seed depends on an earlier one", "each with its own `tmp_path`"),
    Break("SQLite's locks behave as in production", "Remove `timeout=0`"),
]


def unexplained_interfaces(problems, breaks=BREAKS):
    """The problems of the public surface that no break explains."""
    patterns = [pattern for each in breaks for pattern in each.interfaces]
    return [each for each in problems if not any(re.match(pattern, each) for pattern in patterns)]


def unexplained_tests(failures, breaks=BREAKS):
    """The failures (ID -> report) that no break explains, and the listed tests that do not fail."""
    listed = {test for each in breaks for test in each.tests}
    unused = set(listed)
    for test, report in failures.items():
        entries = listed & {test, test.partition("[")[0]}
        unused -= entries
        if not entries:
            yield f"{test} passed in the release. Restore that behaviour, or list the break.\n{report}"
    for test in sorted(unused):
        yield f"{test} does not fail. Remove it from BREAKS."


def upgraded(name, code, breaks=BREAKS):
    """A block of the release's manual, after the upgrade steps."""
    for old, new in (each.blocks[name] for each in breaks if name in each.blocks):
        assert old in code, f"{name} does not have {old!r}"
        code = code.replace(old, new)
    return code


def upgraded_test(path, code, breaks=BREAKS):
    """A file of the release's tests, after the upgrade steps."""
    for folder, (old, new) in (edit for each in breaks for edit in each.edits.items()):
        if path.startswith(folder):
            code = re.sub(old, new, code)
    return code
