"""Code shared by the agent, the coordinator and kfctl: documents, the wire protocol and system helpers."""

__version__ = "0.2.0"
