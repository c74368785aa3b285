"""Read and write checkpoint files (safetensors, PyTorch, sharded) without loading them into memory."""
