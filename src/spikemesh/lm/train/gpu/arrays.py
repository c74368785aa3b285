"""Run the arithmetic of `utils.coordinates.arrays` with torch on a GPU."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from spikemesh.utils.coordinates.arrays import Arrays


class GpuArrays(Arrays):
    """Computes on `device`. Each copy waits for the GPU, so its tiles are larger than NumPy's."""

    xp = torch
    tile_coordinates = 4 * Arrays.tile_coordinates
    min_matrix_side = 384

    def __init__(self, device: str) -> None:
        self._device = device

    def upload(self, values: npt.NDArray[Any]) -> Tensor:
        # torch takes no read-only array, such as a downloaded update.
        return torch.from_numpy(np.require(values, requirements=["C", "W"])).to(self._device)

    def download(self, values: Tensor) -> npt.NDArray[Any]:
        return values.cpu().numpy()

    def look_up(self, table: npt.NDArray[Any], indices: npt.NDArray[np.uint8]) -> Tensor:
        return self.upload(table)[self.upload(indices).long()]
