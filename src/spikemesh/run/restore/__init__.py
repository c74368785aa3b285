"""Restore points: older merged models that a node keeps, and that no message can delete.

`set_aside` handles a damaged node, whose last resort they are. See docs/design/store.md.
"""
