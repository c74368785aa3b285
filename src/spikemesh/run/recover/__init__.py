"""Get a run back from its other nodes after its first node has lost its disk. See docs/design/membership.md."""
