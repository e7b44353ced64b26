"""The transport between disposable processes that share a backend. Begin with `exchange`."""
