"""Assembles a folder, keys and a network connection into a working node, for any model.

docs/reference/glossary.md defines the terms.

Creating and joining a run:
    handle: The `Run` that `spikemesh.create`, `spikemesh.open` and `spikemesh.join` return.
    create: Writes the folder of a new run's first node.
    join: Runs a node, given its existing folder or a ticket.
    startup: Opens and closes the components of one running node.
    session: Holds those components, and writes the node's status.
    node_thread: Runs a node in the background.
    download: Fetches the genesis and the initial weights for a joining node, and waits for a source.
    target: Resolves a folder, a ticket or a page's URL.
    costs: Estimates what a node will use, and refuses a run that does not fit.
    stop: Asks a node in another process to stop.

The model:
    model_functions: The functions through which a run evaluates, samples and loads its model.
    merged_weights: Computes the current merged weights from a node's folder.

Membership:
    keys: Stores the admin key and the node's invite, and builds tickets.
    admin: Lists updates and members, and invites, bans, retracts and rolls back.

A node's files and state:
    folder: Reads and writes the files in a node's folder.
    default_folder: Where that folder is if the user names none.
    backups, damage: Keep second copies of its small files, and repair damage from them.
    restore: Older merged models that no message can delete, and the setting aside of a damaged state.
    config: The node's saved options.
    pause: Decides when training is paused.
    idle: Detects whether other programs are using the machine.
    monitor: The statistics, notices and event log of a running node.
"""
