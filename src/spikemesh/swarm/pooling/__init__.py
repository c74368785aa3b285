"""Add up the updates of a sealer's guests into one update, a *pool*, and screen out those that do not help.

The package has only the arithmetic, and uses no network or clock. Start with `aggregator`, which calls the other
modules in turn. `swarm.roles.pooler` collects the updates and publishes the pools. See docs/design/pooling.md.
"""
