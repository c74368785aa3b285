"""The text that a public run assigns to each key, so that an aggregator can check what a guest has read.

    plan     says for each step which piece of the dataset a key reads, without reading any
    text     reads that text, and draws the windows of an audit from it
    batches  gives it to a trainer, and downloads the next pieces in the background
    costs    estimates a worker's traffic and cache for that
    depths   finds the matrices whose changes an audit tests
    setup    decides whether a new run can be audited, and opens the text of a key

docs/design/aggregation.md explains the design.
"""
