"""Public runs, in which guests train and aggregators combine their updates.

The core (`swarm`, `run` and `diloco`) never imports this package. `lm.public` plugs it into a node, as an `Extension`
and as a `RoundPolicy`. ARCHITECTURE.md follows a guest's update through it. Nothing here imports torch.

Modules:
    extension: Puts a guest and an aggregator into a node.
    guest: Applies for a slot, times the rounds and delivers the updates.
    aggregator: Gives out slots, collects the updates and publishes the aggregates.
    screening: The arithmetic that turns a cohort into an aggregate.
    protocol, signs: The formats of the messages and of a guest's delta.
    limits: The limits that guests, aggregators and the planner share.
    status, reasons: The statistics and the notices for a node's user.
"""
