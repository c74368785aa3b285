"""Train one language model together with other people, without a cluster or a server.

- Try settings on one machine: `train`.
- Train with others: `create`, `join`, `open` and `Run`.
- Define a language model for such a run: `Family` and `FamilyConfig`.
- Train your own PyTorch model with others: `attach`, and `SwarmCallback` for the Hugging Face `Trainer`.
- Run a model: `generate` and `evaluate`. See its spikes: `watch` and `SpikeFigure`.
- Load a spiking model in PyTorch: `SpikingLM`. For Hugging Face transformers: `export_hf`.
- Merge checkpoints of any model: `merge`, `verify` and `inspect`.

All expected errors derive from `spikemesh.errors.SpikemeshError`. Names are imported lazily, on first use.
"""

import lazy_loader

__version__ = "4.0.0.dev0"

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
