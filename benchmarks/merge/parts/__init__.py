"""The parts of the `merge_checkpoints` benchmark."""
