"""Add up the updates of a sealer's guests into one update, an *aggregate*, and screen out those that do not help.

The package has only the arithmetic, and uses no network or clock. Start with `aggregator`, which calls the other
modules in turn. `public.aggregator.aggregator` collects the updates and publishes the aggregates. See
docs/design/aggregation.md.
"""
