"""Assembles storage, networking and training into a working node. `api` is the public interface.

Creating and joining a run:
    api: The functions that `import spikemesh` exports.
    create: Writes the genesis and the initial weights of a new run.
    join: Resolves a ticket or a folder, then runs a node until it stops.
    session: Opens and closes the components of one running node.
    bootstrap: Downloads the genesis and the initial weights for a joining node.

Training:
    volunteer: Loads the dataset, builds the trainer and exports the merged model.
    custom_loop: Runs a training loop that the user supplies.
    dataset: Recognizes a dataset across restarts.
    pause: Decides when training is paused.
    idle: Detects whether other programs are using the CPU.

Files and configuration:
    folder: Reads and writes the files in a node's folder.
    identity: Loads or replaces the node's signing key.
    model_file: Saves and loads the merged model.
    config: Presets and the node's saved options.

Reporting:
    monitor: Events, alerts and statistics of a running node.
    size: Estimates a model's size and cost without building it.
    hardware: Describes the machine that a result was measured on.
"""
