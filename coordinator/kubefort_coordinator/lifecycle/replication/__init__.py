"""Run a coordinator on every control-plane host, with the state in etcd. `leadership` is the main loop."""
