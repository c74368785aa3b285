"""Watch and save the tensors of an attached model that are not shared, and this worker's number of steps.

Nodes send neither large frozen parameters and buffers, nor non-persistent buffers (*transients*). These tensors come
from each worker's own script, and the run records only a fingerprint of its creator's values.

Users take equal digests, which hash only what is shared, to mean equal models. So a local tensor that differs from the
creator's is an error, unless the argument `local` of `attach` names it. The persistent ones are also saved, because
`spikemesh export` runs without the user's script. `AttachedLocalModel` calls `start` once, `check` after each round,
and `finish` at the end. These only collect the differences, so that `raise_if_differing` never interrupts a round.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor

from spikemesh.diloco.attached.arrays import compute_fingerprint, describe_buffer, to_array
from spikemesh.diloco.attached.description import describe_transients
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached_model import (
    SavedProgress,
    format_names,
    is_same_fingerprint,
    read_progress,
    write_progress,
)
from spikemesh.errors import ModelMismatch
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import LazyTensor, iter_tensor_file_parts
from spikemesh.swarm.codec.buffers import MAX_TOTAL_BUFFER_BYTES
from spikemesh.swarm.codec.checksum import append_checksum
from spikemesh.swarm.crdt import Genesis
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder

UNFIT = "the run's buffers have another shape or type, or only one of the two models has them"
TOO_LARGE = "they are too large to be sent, or quantized. To share a parameter, train it in a new run"
TRANSIENT = "they are not persistent. Compute them as the run's creator does, or start a new run with persistent=True"


class LocalState:
    """The files in a worker's `local` folder. Only `save_step` may run outside the user's thread.

    Attributes:
        step: The number of steps at the end of the last round that this worker has published.
    """

    def __init__(self, model: AttachedModel, folder: RunFolder, genesis: Genesis) -> None:
        self._model = model
        self._folder = folder
        self._genesis = genesis
        shared = {spec.name for spec in genesis.buffers}
        self._local = {
            tensor.name: tensor
            for tensor in genesis.local_tensors
            if tensor.kind in ("frozen", "copy", "buffer") and tensor.name not in shared
        }
        self._samples = {name: model.read_sample(name) for name in self._local}
        self._transients = self._find_other_transients()
        self._reported: set[str] = set()
        self._problems: list[tuple[set[str], str]] = []  # The names that no error has had yet, with the reason.
        progress = read_progress(folder)
        self.step = progress.step
        self._differing = frozenset(progress.differing)
        """The names of the tensors that were found to differ from the creator's. An export mentions them."""

    def start(self) -> None:
        """Find the tensors that differ already, and save the local ones unless the folder has them."""
        # Joining has just compared the frozen parameters.
        suspects = [name for name, tensor in self._local.items() if tensor.kind != "frozen"]
        differing = self._find_differing(suspects)
        self.raise_if_differing()
        if not self._folder.frozen_path.exists():
            self._save(differing | self._differing)

    def check(self) -> None:
        """At the end of a round, find the tensors that have begun to differ. This reads only a sample of each."""
        suspects = [name for name, sample in self._samples.items() if self._model.read_sample(name) != sample]
        differing = self._find_differing(suspects)
        for name in differing.intersection(suspects):
            del self._samples[name]
        self._differing |= differing
        self._check_transients()

    def finish(self, *, has_stepped: bool) -> None:
        """Hash all local tensors again, and save them if any differs. Without a step, the saved ones are kept."""
        self._check_transients()
        if not has_stepped:
            return
        differing = self._find_differing(self._local)
        if differing or self._differing:
            self._save(differing)

    def save_step(self, step: int) -> None:
        self.step = step
        write_progress(self._folder, SavedProgress(step=step, differing=tuple(sorted(self._differing))))

    def _find_differing(self, suspects: Iterable[str]) -> frozenset[str]:
        """Return the local `suspects` that differ from the creator's and the buffers that do not fit."""
        model = self._model
        shared = self._genesis.buffers
        unfit = {spec.name for spec in shared if not model.fits(spec)}
        known = self._local.keys() | {spec.name for spec in shared}
        unfit |= model.tensors.list_current_buffers(model.module).keys() - known
        unfit |= {name for name in self._local if model.find(name) is None}
        changed = {name for name in suspects if name not in unfit and not self._is_original(name)}
        self._note(unfit, UNFIT)
        self._note(changed, TOO_LARGE)
        return frozenset(unfit | changed)

    def _is_original(self, name: str) -> bool:
        return is_same_fingerprint(compute_fingerprint(self._model.read(name)), self._local[name].identity)

    def _find_other_transients(self) -> dict[str, str]:
        """Return the fingerprints of the non-persistent buffers that have the creator's shape, but other values."""
        originals = {t.name: t.identity for t in self._genesis.local_tensors if t.kind == "transient"}
        differing = {}
        for name, own in describe_transients(self._model).items():
            original = originals.get(name, "")
            # A fingerprint starts with the shape, followed by a space.
            if own.partition(" ")[0] == original.partition(" ")[0] and not is_same_fingerprint(own, original):
                differing[name] = own
        return differing

    def _check_transients(self) -> None:
        """Once, note the differing transients that training has left alone. Those that change are neuron state."""
        if self._transients:
            current = describe_transients(self._model)
            self._note({name for name, first in self._transients.items() if current.get(name) == first}, TRANSIENT)
            self._transients = {}

    def _note(self, names: set[str], reason: str) -> None:
        new = {name for name in names - self._reported if not self._model.may_differ(name)}
        if new:
            self._reported |= new
            self._problems.append((new, reason))

    def raise_if_differing(self) -> None:
        """Raise `ModelMismatch` if tensors have been found to differ since the last call."""
        problems = self._problems
        if not problems:
            return
        self._problems = []
        causes = " ".join(f"{format_names(names)}: {reason}." for names, reason in problems)
        example = min(problems[0][0])
        raise ModelMismatch(
            f"workers would end with different models, because some tensors differ and are not shared. {causes}",
            hint=f'If each worker may keep its own, pass their names to `attach`, as in local=["{example}"].',
        )

    def _save(self, differing: frozenset[str]) -> None:
        """Save what an export needs. An adapter is exported without its base model, which can be far larger."""
        path = self._folder.frozen_path
        # `Genesis.model` holds the LoRA config, and is empty unless the run trains an adapter.
        names = set() if self._genesis.model else differing.union(self._local)
        buffers = self._model.tensors.list_current_buffers(self._model.module)
        tensors = {}
        for name in sorted(names):
            tensor = buffers[name].tensor if name in buffers else self._model.find(name)
            if tensor is None:
                continue
            # A sparse tensor is saved as a dense array, unless that would be large.
            if tensor.layout == torch.strided or tensor.numel() * tensor.element_size() <= MAX_TOTAL_BUFFER_BYTES:
                tensors[name] = self._read_lazily(name, tensor)
        if tensors or path.exists():
            make_folder(path.parent)
            write_file_atomic(path, append_checksum(iter_tensor_file_parts(tensors)))
        self._differing = differing
        if differing or self._folder.progress_path.exists():
            self.save_step(self.step)

    def _read_lazily(self, name: str, tensor: Tensor) -> LazyTensor:
        spec = describe_buffer(name, tensor)
        dtype = np.dtype(np.complex64) if tensor.is_complex() else spec.numpy_dtype
        is_known = self._model.find(name) is not None
        return LazyTensor(dtype, spec.shape, lambda: [to_array(self._model.read(name) if is_known else tensor)])
