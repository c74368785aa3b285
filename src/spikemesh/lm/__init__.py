"""The spiking language model. It is a client of `run` and `diloco`, which never import it.

The model:
    tokenizer: The byte-level BPE tokenizer.
    layers: Neurons and block-sparse layers. Their public name is `spikemesh.snn`.
    model: The config, the torch modules, initialization and model files.
    presets: Named configs of the model and its training.
    data: Datasets, and batches of their tokens.
    train: The inner training loop.
    inference: Generation and scoring with the C runtime, which needs no torch.

Training it in a run:
    create, inheritance: Create a run from new or pretrained weights.
    worker, dataset: Load and recognize the dataset, build the trainer, and run its loop for a node.
    model_functions: What a node needs from the model, even if it does not train.
    evaluator: Opens the text on which updates are measured, and measures the loss for the admin's commands.
    pooling: The gradient and the losses with which a sealer screens its guests' updates.
    size, planner, sealer_plan: Estimate the cost of a model, of a whole run and of its sealers, without building any.

Using a trained model:
    loading: Reads a model from a file or a run's folder.
    generation, evaluation: Sample text, and score a dataset.
    merging: Lets `checkpoint` merge compact model files.
    export: Writes a folder for Hugging Face transformers.
"""
