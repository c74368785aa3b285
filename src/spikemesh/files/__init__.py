"""File utilities: atomic writes, folder locks, readable I/O errors, safetensors headers and the Hub cache."""

from spikemesh.files.atomic import write_file_atomic

__all__ = ["write_file_atomic"]
