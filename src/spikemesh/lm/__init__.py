"""Train any causal language model in a run. This is a client of `run` and `diloco`, and imports no model.

The model, as a plug-in:
    family: What a model supplies. Start here.
    registry: Finds the code of a family by its name.
    reference, checks: Recognize other code than the run's, and refuse a module that cannot be trained together.
    presets: Named configs of a model and its training.

Its text and its training:
    tokenizer: What a tokenizer must do, and our byte-level BPE.
    data: Datasets, and batches of their tokens.
    train: The training step, the choice of the device, and the inner loop.
    scoring, sampling: Add up the loss on documents, and generate text.

A run:
    create: Writes a new run.
    dataset: Describes and recognizes its dataset.
    worker, worker_data, worker_trainer: Run the training loop for a node, with its dataset and on its device.
    validation, evaluator, public: Measure the validation curve, the admin's losses and the guests' updates.
    plan: Estimates the costs.
"""
