"""Download what a joining node needs before it can sync like any other.

Modules:
    bootstrap: The genesis and the admin's decisions, from the peers and buckets of a ticket.
    initial_weights: The initial weights, which the node's own downloader fetches.
    waiting: Repeats both until an aggregator of a public run is online.
"""
