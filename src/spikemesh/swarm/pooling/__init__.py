"""Add up the updates of a sealer's guests into one update, a *pool*, and screen out those that do not help.

This is buffered asynchronous aggregation (FedBuff, Nguyen et al. 2022). The package has only the arithmetic, and uses
no network or clock. `swarm.roles.pooler` collects the updates and publishes the pools. See docs/design/pooling.md.
"""
