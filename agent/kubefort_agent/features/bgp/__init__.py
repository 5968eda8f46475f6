"""Announce addresses and pod subnets to routers, with BIRD."""
