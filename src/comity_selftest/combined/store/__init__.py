"""An etcd store beside the combined workload's Redis clients.

`part` runs the clients of `revisions` on a store that `front` opens with a real front's code. `imports`
replaces all Redis keys around it. `standby` and `restores` copy it into further clusters, and `successors`
opens and judges those copies.
"""
