"""What some nodes do besides syncing.

Modules:
    admin: A node with the admin key signs decisions.
    sealer: A sealer signs manifests.
    guest_validator: In a public run, a sealer also validates the updates of guests.
    member_rounds: Finds the round number that such an update gets.
"""

from typing import Literal

Role = Literal["sealer", "member", "guest", "follower", "invited", "revoked", "banned"]
"""A node's role. "invited" means that its roster does not list its invite yet, and "revoked" that the admin has
revoked the invite."""
