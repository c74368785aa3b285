"""Train any PyTorch model in the user's own loop. Start with `swarm.attach`.

The node and the outer optimizer run in background threads, on a float32 copy of the weights. The user's model is
touched only by the user's thread, inside a hook that runs after `optimizer.step()`. Decision 042 has the reasons.

Modules:
    swarm: `attach` and the `Swarm` that it returns.
    transformers: `SwarmCallback` for the Hugging Face `Trainer`.
    worker: Starts and stops the node.
    description: Describes a model for a new run, and chooses the run's numeric ranges.
    tensors: Lists a model's trainable parameters, frozen parameters and buffers.
    model: Reads, writes and evaluates the model, on all ranks of `torch.distributed`.
    mirror: The float32 copy of the trainable parameters.
    trainer: Presents the user's loop to the node's round loop.
    loop_thread: Runs functions in the user's thread on behalf of the node's threads.
    hooks: Observes `optimizer.step()` and `load_state_dict()`.
"""
