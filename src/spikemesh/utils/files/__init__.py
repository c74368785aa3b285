"""File utilities: atomic writes, locks, readable I/O errors, safetensors headers and the Hugging Face cache."""

from spikemesh.utils.files.atomic import write_file_atomic

__all__ = ["write_file_atomic"]
