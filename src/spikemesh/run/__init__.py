"""Assembles storage, networking and training into a working node. `api` is the public interface.

docs/reference/glossary.md defines the terms.

Creating and joining a run:
    api: `spikemesh.create`, `spikemesh.open` and `spikemesh.join`.
    handle: The `Run` that they return.
    create: Writes a new run's initial weights and its genesis.
    join: Runs a node, given its existing folder or a ticket.
    session: Opens and closes the components of one running node.
    node_thread: Runs a node in the background.
    bootstrap: Downloads the genesis and the initial weights for a joining node.

Membership:
    keys: Stores the admin key and the node's invite, and builds tickets.
    moderation: Lists updates and members, and invites, bans, retracts and rolls back.
    evaluator: Measures the held-out loss by which the admin judges updates.

Training:
    volunteer: Loads the dataset and builds the trainer.
    dataset: Recognizes a dataset across restarts.
    pause: Decides when training is paused.
    idle: Detects whether other programs are using the CPU.

Files and configuration:
    folder: Reads and writes the files in a node's folder.
    merged_weights: Computes the current merged weights from a node's folder.
    model_file: Saves and loads model files.
    attached_model: Describes and exports a model that is trained through `spikemesh.attach`.
    merging: Merges checkpoints, including compact model files.
    config: Presets and the node's saved options.

Reporting:
    monitor: Events, alerts and statistics of a running node.
    generation: Samples text from a model.
    evaluation: Scores a model on a dataset.
    size: Estimates a model's size and cost without building it.
    hardware: Describes the machine that a result was measured on.
"""
