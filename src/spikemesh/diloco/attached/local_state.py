"""Save and check the parts of an attached model that are not shared: its buffers and its frozen parameters."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import torch
from torch import Tensor

from spikemesh.diloco.attached.description import compute_fingerprint
from spikemesh.diloco.attached.mirror import to_numpy
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.run.attached_model import is_same_fingerprint, read_local_file
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import LazyTensor, iter_tensor_file_parts, read_metadata
from spikemesh.swarm.codec.checksum import append_checksum, strip_checksum
from spikemesh.swarm.crdt import Genesis
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder

logger = logging.getLogger("spikemesh")


class LocalState:
    """The files in a worker's `local` folder. Only `save_buffers` may run outside the user's thread."""

    def __init__(self, model: AttachedModel, folder: RunFolder, genesis: Genesis) -> None:
        self._model = model
        self._folder = folder
        self._is_adapter = bool(genesis.model)
        self._fingerprints = {t.name: t.identity for t in genesis.local_tensors if t.kind == "frozen"}
        self._versions = {name: parameter._version for name, parameter in model.tensors.frozen.items()}

    def load_buffers(self) -> int:
        """Load the saved buffers into the model, and return the step at which they were saved."""
        path = self._folder.buffers_path
        buffers = self._model.tensors.buffers
        for name, values in read_local_file(path).items():
            if name in buffers and buffers[name].tensor.shape == values.shape:
                self._model.write_buffer(name, torch.tensor(values))
        if not path.exists():
            return 0
        return int(read_metadata(strip_checksum(path.read_bytes())).get("step", 0))

    def save_missing_files(self, *, is_new_run: bool) -> None:
        """Save the frozen parameters, and in a new run also the buffers, which belong to the initial weights."""
        folder = self._folder
        make_folder(folder.frozen_path.parent)
        if is_new_run and not folder.buffers_path.exists():
            self.save_buffers(self._model.read_buffers(), step=0)
        frozen = self._model.tensors.frozen
        # An adapter is exported without its base model, which can be far larger.
        if frozen and not self._is_adapter and not folder.frozen_path.exists():
            tensors = {name: self._read_lazily(name, values) for name, values in frozen.items()}
            write_file_atomic(folder.frozen_path, append_checksum(iter_tensor_file_parts(tensors)))

    def _read_lazily(self, name: str, parameter: Tensor) -> LazyTensor:
        dtype = to_numpy(torch.empty(0, dtype=parameter.dtype)).dtype
        return LazyTensor(dtype, tuple(parameter.shape), lambda: [to_numpy(self._model.read(name))])

    def save_buffers(self, buffers: Mapping[str, Tensor], step: int) -> None:
        """Save CPU copies of the buffers, and the step. A buffer that contains NaN does not replace its saved copy."""
        path = self._folder.buffers_path
        arrays = {name: to_numpy(values) for name, values in buffers.items()}
        diverged = {name for name, values in buffers.items() if values.isnan().any()}
        if diverged:
            arrays |= {name: values for name, values in read_local_file(path).items() if name in diverged}
        write_file_atomic(path, append_checksum(iter_tensor_file_parts(arrays, {"step": str(step)})))

    def check_frozen(self) -> None:
        """Warn, once, if a frozen parameter has changed."""
        for name, old_version in list(self._versions.items()):
            version = self._model.tensors.frozen[name]._version
            if version == old_version:
                continue
            self._versions[name] = version
            fingerprint = compute_fingerprint(self._model.read(name))
            if not is_same_fingerprint(fingerprint, self._fingerprints[name]):
                logger.warning(
                    "spikemesh: %s has changed, but the change is not shared, because the parameter was frozen or "
                    "in no optimizer when the run was created. To train it, start a new run",
                    name,
                )
                self._versions.clear()
                return
