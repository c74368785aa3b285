"""Inspect and moderate a run from a node's folder, whether or not the node is running.

    api: The methods that `spikemesh.Run` offers for this.
    history: Lists a run's updates and members, and measures what updates did to the held-out loss.
    commands: Invites, names sealers, bans, retracts, rolls back and syncs.
    preview: Works out what a command would do, before it is signed.
    outcome: Describes what it did.
    execution: Carries out a command inside a node, and passes commands to a node in another process.

docs/design/membership.md specifies the rules.
"""
