"""This host's part in fencing another host."""
