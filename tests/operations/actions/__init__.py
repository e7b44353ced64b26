"""The operator's actions.

An action is a generator function of the world and a random source. It makes its choices, yields what it
needs for itself, and then acts and checks the result. It returns without yielding if it is not possible now.
Two actions overlap unless they need the same thing.
"""

from tests.operations.actions import bad_nodes, copies, definitions, destructive, health, nodes, standby

WEIGHTS = {
    definitions.create_keyspace: 8,
    definitions.alter_keyspace: 6,
    destructive.drop_keyspace: 4,
    definitions.create_index: 6,
    destructive.drop_index: 6,
    destructive.flush: 5,
    destructive.swapdb: 4,
    destructive.undo: 12,
    definitions.load_data: 6,
    definitions.change_setting: 5,
    definitions.change_user: 3,
    definitions.change_library: 3,
    copies.back_up: 1,
    copies.restore_cluster: 1,
    copies.restore_part: 1.5,
    copies.export: 1,
    copies.import_data: 1.5,
    standby.follow: 5,
    standby.cut_over: 1.3,
    standby.promote: 1.3,
    nodes.change_members: 1.5,
    nodes.rotate_keys: 3,
    nodes.damage_file: 3,
    nodes.upgrade: 8,
    nodes.kill: 2,
    bad_nodes.degrade: 2,
    health.check_verdict: 2,
}
