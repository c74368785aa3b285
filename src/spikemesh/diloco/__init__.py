"""Trains any PyTorch model as a worker of a run, in the manner of DiLoCo (Douillard et al. 2023).

Modules:
    hook: What a training loop does after each optimizer step. Start here.
    outer: The outer optimizer, which turns local training into a compressed update.
    attached: `attach`, which connects the user's own model and loop to the hook.
    mirror: The float32 copy of the weights, on which jobs work in the background.
    loop_calls: Lets such jobs have the loop's thread touch the model.
    ranks: The processes of `torchrun` that act as one worker.
    attached_model: Compares and exports an attached model, without torch.
    attached_run: Starts a new run from the weights of an attached one.
    model_functions: What a node can do with an attached model.
"""
