"""Hosts in network namespaces, and the servers that they talk to."""
