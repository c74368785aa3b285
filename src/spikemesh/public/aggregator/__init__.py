"""The aggregator's side of a public run. An update passes `queue`, `aggregator` and `publishing`, in this order.

Modules:
    queue: Answers the guests, and checks and downloads their updates.
    aggregator: Closes a cohort in each round, and has `public.screening` turn it into an aggregate.
    publishing: Signs that aggregate, unless the run has ruled it out meanwhile.
    slots: Which guests may train.
    schedule: When cohorts close, and when each guest hands over its update.
    guest_log: What has become of each guest's recent updates.
    run_screening: Shows the run's newest updates to the screening.
    traffic, disk: What the guests cost in bandwidth and in disk space.
"""
