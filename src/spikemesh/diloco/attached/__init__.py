"""Train any PyTorch model in the user's own loop. Start with `swarm.attach`.

The step hook (`spikemesh.diloco.hook`) runs after `optimizer.step()`. Its jobs run in a background thread, on a float32
copy of the weights. Only the user's thread touches the model. The user's weights may be in bf16, which cannot hold
small updates. Neither the optimizer's state nor unsent changes are saved, because users keep their own checkpoints.

Modules:
    swarm: `attach` and the `Swarm` that it returns.
    transformers: `SwarmCallback` for the Hugging Face `Trainer`.
    node: Calls the step hook from the user's thread, and leaves the run at the end.
    start: Creates, resumes or joins the run.
    training: What the node's threads call.
    description: Describes a model, so that a new run can record it and an existing run can be compared with it.
    tensors: Lists a model's trainable parameters, frozen parameters and buffers.
    model: Reads, writes and evaluates the model, on all ranks of `torch.distributed`.
    local_model: Gives the learner the model, its buffers and its held-out loss.
    buffers: Loads and publishes the buffers that the run shares.
    local_state: Watches and saves the tensors that it does not share.
    arrays: Converts tensors of any dtype and layout.
    step_log: Collects the metrics of `Swarm.log`.
    hooks: Observes `optimizer.step()` and `load_state_dict()`.
"""
