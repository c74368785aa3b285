"""Inspect and moderate a run from a node's folder, whether or not the node is running.

A command such as `Run.ban` passes through these modules:

    commands: Syncs, shows a preview, and then has the node sign the decision. It starts the node if necessary.
    preview: Works out what the decision would do.
    mailbox: Passes the command to the node, if that runs in another process.
    execution: Carries out the command inside the node.
    outcome: The description of what a command did or would do.

`history` lists a run's updates and members. docs/design/membership.md specifies the rules.
"""
