"""The txn-rw-register workload: transactions on registers. Reads reveal less, so the verdict may be
unknown.
"""

from comity.workbench.workloads.txn_list_append import ListAppend


class ReadWriteRegister(ListAppend):
    name = "txn-rw-register"
    promise = "Transactions on registers are strictly serializable."
    data_type, write = "rw-register", "w"
    read_shape = int | None
