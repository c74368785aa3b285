"""The built-in model families, and the commands that accept a model from any source.

spiking: The default family, with its model files, its Triton kernels and the binding of its C runtime.
transformers: Any causal language model of the Hugging Face library.

model_functions: What a node needs from its model, even if it does not train.
loading, exported: Read a model from a file, a run's folder, an export or the Hub.
request, new_run, inheritance: Create a run from a family, from a trained model or from an earlier run.
generation, evaluation, export: Sample text, score a dataset, and save a model for other tools.
tasks, harness, task_scores: Run the tasks of lm-eval, and put their scores into the model card.
"""
