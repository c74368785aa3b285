"""`SwarmCallback`, which attaches the Hugging Face `Trainer` to a run."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from spikemesh.diloco.attached.start import is_ticket
from spikemesh.diloco.attached.swarm import Swarm, attach


class SwarmCallback(TrainerCallback):
    """Makes `trainer.train()` train together with other workers. Afterward, the model holds the merged weights.

    The callback reseeds the `Trainer`'s random sampler with `Swarm.data_seed`, so that workers read different batches.
    The `Trainer` saves its last checkpoint before the merge, so call `trainer.save_model()` afterward.

    Args:
        run: A new folder, a ticket, or the folder of a run to resume.
        has_own_data: Whether no other worker reads the same batches in the same order. A `Trainer` whose sampler
            cannot be reseeded, as with an iterable dataset, joins by ticket only if this is True.
        **options: The keyword arguments of `spikemesh.attach`, such as `sync_every`.

    Attributes:
        swarm: The connection to the run, once training has begun.

    Example:
        ```python
        trainer = Trainer(model, args, train_dataset=data, callbacks=[spikemesh.SwarmCallback("runs/mine")])
        trainer.train()
        ```
    """

    def __init__(self, run: str | Path, *, has_own_data: bool = False, **options: Any) -> None:
        self._run = run
        self._has_own_data = has_own_data
        self._options = options
        self.swarm: Swarm | None = None

    def on_train_begin(  # type: ignore[override]
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        model: nn.Module,
        optimizer: Optimizer,
        train_dataloader: Any,
        **_: Any,
    ) -> None:
        if args.load_best_model_at_end:
            raise ValueError("SwarmCallback ends with the run's merged weights. Set load_best_model_at_end=False")
        sampler = _find_sampler(train_dataloader)
        if sampler is None and is_ticket(self._run) and not self._has_own_data:
            raise ValueError(
                "cannot reseed this Trainer's sampler, so all workers may train on the same batches. Give each worker "
                "its own data or its own order of it, and pass has_own_data=True to SwarmCallback"
            )
        self.swarm = attach(model, optimizer, self._run, **self._options)
        if sampler is not None:
            sampler.initial_seed = self.swarm.data_seed

    def on_log(self, *_: Any, logs: Mapping[str, Any], **__: Any) -> None:  # type: ignore[override]
        if self.swarm is not None and "loss" in logs:
            self.swarm.log(loss=float(logs["loss"]))

    def on_train_end(self, *_: Any, **__: Any) -> None:
        if self.swarm is not None:
            self.swarm.close()


def _find_sampler(source: Any) -> Any:
    """Find the seedable sampler of Accelerate inside a data loader and its wrappers. Return None if there is none."""
    if source is None or hasattr(source, "initial_seed"):
        return source
    found = (_find_sampler(getattr(source, name, None)) for name in ("batch_sampler", "sampler"))
    return next((sampler for sampler in found if sampler is not None), None)
