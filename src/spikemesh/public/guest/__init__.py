"""The guest's side of a public run. Start with `state`, and then `guest`.

Modules:
    state: What a guest can be doing.
    guest: Moves between those states, as its aggregator's receipts say.
    rounds: The policy with which the training loop ends a round, and compresses its changes.
    outbox: Keeps the last update until an aggregator has downloaded it.
    contact: Finds the aggregators, and sends a submission to one of them.
    choice: Which aggregator to ask first, and when to pause because no update is used.
    account: Where each trained token is: credited, on its way, or not used.
"""
