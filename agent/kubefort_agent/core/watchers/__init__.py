"""What runs next to the reconciler: the contract of a watcher, its supervision, and the probes of the components."""
