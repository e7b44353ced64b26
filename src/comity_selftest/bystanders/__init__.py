"""The bystander workload: clients of a healthy shard must be served, whatever happens beside them."""
