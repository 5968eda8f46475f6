"""The read-only web page of `kfctl dashboard`, and the loopback server behind it."""
