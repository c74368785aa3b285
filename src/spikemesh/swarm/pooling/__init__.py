"""Add up the updates of a sealer's guests into one update, a *pool*, and screen out those that do not help.

The package has only the arithmetic, and uses no network or clock. `aggregator` screens a batch, and `outer_step` turns
its sum into the pool. `swarm.roles.pooler` collects the updates and publishes the pools. See docs/design/pooling.md.
"""
