"""Restore points: older merged models that a node keeps, and that no message can delete.

See docs/design/restore-points.md.
"""
