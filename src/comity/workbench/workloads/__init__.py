"""The built-in workloads, each of which generates client requests and checks a guarantee."""

from comity.workbench.workloads.base import Workload
from comity.workbench.workloads.broadcast import Broadcast
from comity.workbench.workloads.echo import Echo
from comity.workbench.workloads.g_counter import GrowingCounter
from comity.workbench.workloads.g_set import GrowingSet
from comity.workbench.workloads.kafka import Kafka
from comity.workbench.workloads.lin_kv import KeyValue
from comity.workbench.workloads.pn_counter import SignedCounter
from comity.workbench.workloads.txn_list_append import ListAppend
from comity.workbench.workloads.txn_rw_register import ReadWriteRegister
from comity.workbench.workloads.unique_ids import UniqueIds

_ALL: tuple[type[Workload], ...] = (
    Echo,
    UniqueIds,
    Broadcast,
    GrowingSet,
    GrowingCounter,
    SignedCounter,
    Kafka,
    KeyValue,
    ListAppend,
    ReadWriteRegister,
)
WORKLOADS = {workload.name: workload for workload in _ALL}
