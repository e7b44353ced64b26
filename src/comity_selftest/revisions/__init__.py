"""The revision workload: clients use a revisioned map as the fronts of etcd's API do."""
