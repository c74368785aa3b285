"""Trains any PyTorch model as a worker of a run, in the manner of DiLoCo (Douillard et al. 2023).

Modules:
    hook: What a training loop does after each optimizer step. Start here.
    outer: The outer optimizer, which turns local training into a compressed update.
    attached: `attach`, which connects the user's own model and loop to the hook.
    ranks: The processes of `torchrun` that act as one worker.
    model_functions: What a node can do with an attached model.
"""
