"""This host's part of `kfctl shutdown`."""
