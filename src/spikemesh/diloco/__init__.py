"""Trains any PyTorch model as a worker of a run, in the manner of DiLoCo (Douillard et al. 2023).

The built-in trainer and `attach` share these two classes. Start with them:
    hook: `StepHook` decides after each optimizer step whether a round ends, or new merged weights are due.
    learner: `Learner` then does that work on the model's weights.

They use these modules:
    outer: The outer optimizer, which turns local training into a compressed update.
    rounds: The node's side, which counts rounds and publishes updates.
    round_length: Chooses the number of steps per round.
    drift_correction: The rules for workers whose data differs.
    mirror, job_thread, loss_requests: Let that work run in the background, on a copy of the weights.
    staging: Moves that copy between main memory and a GPU.

The remaining modules connect other code:
    attached: `attach`, for the user's own model and loop.
    ranks: The processes of `torchrun` that act as one worker.
    attached_model: Compares and exports an attached model, without torch.
    attached_run: Starts a new run from the weights of an attached one.
    model_functions: What a node can do with an attached model.
"""
