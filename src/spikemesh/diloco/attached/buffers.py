"""Load the run's buffers into the user's model, and find those that training has changed.

An update carries the values of buffers, not their changes, and nodes average them. `AttachedLocalModel` calls
`collect_changes` at the end of each round. It calls `load` when training starts or ends, and when training was
discarded or updates were removed. In between, each worker keeps its own values.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch

from spikemesh.diloco.attached.arrays import Array, compute_fingerprint, from_array, to_array
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached_model import format_names, is_same_fingerprint, unpack_initial_buffers
from spikemesh.notices import Code, Notice, log_notice
from spikemesh.swarm.crdt import Buffers, Genesis, Replica, ResetRef
from spikemesh.utils.coordinates import BufferSpec, Vector


class SharedBuffers:
    """The model's tensors that the run shares, which `Genesis.buffers` lists. Use it from the user's thread.

    A tensor with another shape or kind of dtype than the run's is left alone, and `LocalState` reports it.

    Attributes:
        reset: The history reset at the last `load`, or None before the first. When it changes, the buffers may hold
            removed values and must be loaded again.
    """

    def __init__(self, model: AttachedModel, genesis: Genesis, initial_tensors: Mapping[str, Vector]) -> None:
        self._model = model
        self._specs = genesis.buffers
        self._initial = unpack_initial_buffers(genesis, initial_tensors)
        self._unchanged: dict[str, bytes] = {}
        """The values of the buffers that have not changed since they were loaded."""
        self._reported_not_finite: set[str] = set()
        self.reset: ResetRef | None = None

    def _list_fitting(self) -> list[BufferSpec]:
        return [spec for spec in self._specs if self._model.fits(spec)]

    def _read(self, spec: BufferSpec) -> Array:
        return to_array(self._model.read(spec.name)).astype(spec.numpy_dtype).reshape(-1)

    def load(self, replica: Replica) -> None:
        """Overwrite the model's buffers with those of `replica`, which is the node's current state."""
        if self.reset is None:
            self._report_replaced(replica.buffers)
            self._write(self._initial)
            self._model.remember_initial_buffers()
        self._write({**self._initial, **replica.buffers.arrays})
        self.reset = replica.records.manifest.body.reset

    def _write(self, arrays: Mapping[str, Array]) -> None:
        self._unchanged = {}
        for spec in self._list_fitting():
            self._model.write_buffer(spec.name, from_array(arrays[spec.name], self._model.get(spec.name)))
            self._unchanged[spec.name] = self._read(spec).tobytes()  # The model may have a lower precision.

    def _report_replaced(self, trained: Buffers) -> None:
        """Warn of the buffers that no update has set, and in which this model differs from the run's creator's."""
        names = []
        for spec in self._list_fitting():
            if spec.name in trained.arrays or self._read(spec).tobytes() == self._initial[spec.name].tobytes():
                continue
            own = torch.from_numpy(self._read(spec))
            initial = torch.from_numpy(self._initial[spec.name].copy())
            if not is_same_fingerprint(compute_fingerprint(own), compute_fingerprint(initial)):
                names.append(spec.name)
        if names:
            text = f"replaced your values of {format_names(names)} by the run's"
            log_notice(Notice.warning(Code.BUFFERS_REPLACED, text, names=sorted(names)))

    def collect_changes(self) -> Buffers:
        """Return copies of the buffers that have changed at some time since they were loaded.

        The others are left out. Otherwise this worker would republish the values that it has loaded, and they would
        survive a retraction of the update that they came from.

        If a changed buffer holds NaN or infinity, all buffers of its module are left out too. An overflow that makes a
        BatchNorm's variance infinite can leave its mean finite, but just as useless.
        """
        changed = {}
        for spec in self._list_fitting():
            values = self._read(spec)
            if values.tobytes() != self._unchanged.get(spec.name):
                self._unchanged.pop(spec.name, None)
                changed[spec.name] = values

        not_finite = {name for name, values in changed.items() if not np.isfinite(values).all()}
        if not not_finite <= self._reported_not_finite:
            self._reported_not_finite |= not_finite
            text = f"found NaN or infinity in {format_names(not_finite)}, so those modules' buffers are not published"
            hint = "If a forward pass has overflowed, restart the script, which loads the run's buffers again."
            log_notice(Notice.warning(Code.BUFFERS_NOT_FINITE, text, hint=hint, names=sorted(not_finite)))
        withheld = {_get_module_name(name) for name in not_finite}
        return Buffers({name: values for name, values in changed.items() if _get_module_name(name) not in withheld})


def _get_module_name(buffer_name: str) -> str:
    return buffer_name.rpartition(".")[0]
