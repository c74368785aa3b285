"""Handle Hugging Face and PyTorch conventions: config files, tokenizers, tensor names, tied and pruned weights."""
