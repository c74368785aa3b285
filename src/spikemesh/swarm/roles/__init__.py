"""What some nodes do besides syncing.

Modules:
    admin: A node with the admin key signs decisions.
    sealer: A sealer signs manifests.
    scorer: A sealer scores the merged model for the validation curve.
    late_reset: A sealer keeps the updates that it has sealed while a decision of the admin was on its way.
"""

from typing import Literal

Role = Literal["sealer", "member", "guest", "follower", "invited", "revoked", "banned"]
"""A node's role.

A "follower" has no invite in a private run, and only receives the model. An "invited" node has an invite, but has not
received the admin's decision that lists it yet. "revoked" means that the admin has revoked the node's invite.
"""
