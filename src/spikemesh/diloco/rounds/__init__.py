"""The node's side of training: count rounds, hand out merged weights, and publish updates. This needs no torch.

Start with `worker.Worker`, which serves one training loop with the other modules:
    manager: Says what the loop must do now, counts the rounds, and saves the training state.
    participation: Estimates how many workers train, and how far they are ahead.
    progress: Estimates how much of the budget the swarm has trained, for the learning rate.
    saved_state: The files that hold the training state.
    throughput: Measures the speed of training.
    held_out_loss: Measures the merged model, and warns if its loss rises.
"""
