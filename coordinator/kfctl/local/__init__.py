"""Work on the host that kfctl runs on."""
