"""`SwarmCallback`, which attaches the Hugging Face `Trainer` to a run."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from spikemesh.diloco.attached.swarm import Swarm, attach
from spikemesh.notices import Code, Notice, log_notice


class SwarmCallback(TrainerCallback):
    """Makes `trainer.train()` train together with other workers. Afterward, the model holds the merged weights.

    The callback reseeds the `Trainer`'s random sampler with `Swarm.data_seed`, so that workers read different batches.
    The `Trainer` saves its last checkpoint before the merge, so call `trainer.save_model()` afterward.

    Args:
        run: A new folder, a ticket, or the folder of a run to resume.
        **options: The keyword arguments of `spikemesh.attach`, such as `sync_every`.

    Attributes:
        swarm: The connection to the run, once training has begun.

    Example:
        ```python
        trainer = Trainer(model, args, train_dataset=data, callbacks=[spikemesh.SwarmCallback("runs/mine")])
        trainer.train()
        ```
    """

    def __init__(self, run: str | Path, **options: Any) -> None:
        self._run = run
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
        self.swarm = attach(model, optimizer, self._run, **self._options)
        if not _reseed(train_dataloader, self.swarm.data_seed):
            hint = "Give each worker its own data or its own `seed`."
            log_notice(Notice.warning(Code.SAMPLER_NOT_RESEEDED, "cannot reseed this Trainer's sampler", hint=hint))

    def on_log(self, *_: Any, logs: Mapping[str, Any], **__: Any) -> None:  # type: ignore[override]
        if self.swarm is not None and "loss" in logs:
            self.swarm.log(loss=float(logs["loss"]))

    def on_train_end(self, *_: Any, **__: Any) -> None:
        if self.swarm is not None:
            self.swarm.close()


def _reseed(source: Any, seed: int) -> bool:
    """Find the seedable sampler of Accelerate inside a data loader and its wrappers. Return False if there is none."""
    if hasattr(source, "initial_seed"):
        source.initial_seed = seed
        return True
    parts = (getattr(source, name, None) for name in ("batch_sampler", "sampler"))
    return any(_reseed(part, seed) for part in parts if part is not None)
