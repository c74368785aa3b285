"""torch is the oracle for the dense form of a sparse tensor, and for pruning by magnitude."""

from __future__ import annotations

from itertools import permutations
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.nn.utils import prune

from spikemesh.checkpoint import inspect, merge, verify
from spikemesh.errors import CheckpointError, InvalidData

pytestmark = pytest.mark.filterwarnings("ignore:Sparse")


def make_weights(seed: int, *shape: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.where(torch.rand(shape, generator=generator) < 0.2, torch.randn(shape, generator=generator), 0)


def split_entries(dense: torch.Tensor) -> torch.Tensor:
    """Return a tensor that has every index twice, and in reverse order."""
    sparse = dense.to_sparse()
    indices = sparse.indices().repeat(1, 2).flip(1)
    return torch.sparse_coo_tensor(indices, sparse.values().repeat(2).flip(0) / 2, dense.shape)


LAYOUTS = {
    "coo": torch.Tensor.to_sparse,
    "uncoalesced": split_entries,
    "dense rows": lambda dense: dense.to_sparse(1),
    "csr": torch.Tensor.to_sparse_csr,
    "csc": torch.Tensor.to_sparse_csc,
    "bsr": lambda dense: dense.to_sparse_bsr((2, 2)),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_sparse_tensors_merge_like_their_dense_forms(layout: str, folder: Path) -> None:
    # The first tensor has two tiles.
    dense = {"w": make_weights(0, 530, 500), "half": make_weights(1, 4, 6).bfloat16(), "empty": torch.zeros(2, 2)}
    other = {name: values.flip(0) for name, values in dense.items()}
    sparse = {name: LAYOUTS[layout](values) for name, values in dense.items()}
    torch.save(sparse, folder / "sparse.pt")
    expected = merge([dense, other], out=None)
    for source in (sparse, folder / "sparse.pt"):
        actual = merge([source, other], out=None)
        assert (actual.checksum, actual.recipe) == (expected.checksum, expected.recipe)


@pytest.mark.parametrize(
    ("index", "num_entries", "size"),
    [(4, 1, 4), (-1, 1, 4), (0, 1, 1 << 40), (0, 1 << 40, 4)],
    ids=["beyond the end", "negative", "huge shape", "expanded entries"],
)
def test_hostile_sparse_tensor_is_refused(index: int, num_entries: int, size: int, folder: Path) -> None:
    indices = torch.tensor([[index]]).expand(1, num_entries)
    tensor = torch.sparse_coo_tensor(indices, torch.ones(1).expand(num_entries), (size,), check_invariants=False)
    torch.save({"w": tensor}, folder / "a.pt")
    with pytest.raises(InvalidData):
        inspect(folder / "a.pt")


@pytest.mark.parametrize("density", [0.01, 0.2, 0.9])
def test_density_keeps_what_torch_keeps(density: float) -> None:
    inputs = [{"w": make_weights(seed, 530, 500), "bias": torch.ones(2, 2), "gain": torch.ones(9)} for seed in range(3)]
    expected: Any = merge(inputs, out=None).tensors
    expected["w"] = prune.L1Unstructured(1 - density).prune(expected["w"])
    report = merge(inputs, out=None, density=density)
    torch.testing.assert_close(report.tensors, expected, rtol=0, atol=0)
    assert report.num_nonzero == sum(values.count_nonzero() for values in expected.values())


def test_pruned_merge_is_independent_of_order_and_grouping_and_verifies(folder: Path) -> None:
    paths = [folder / f"{seed}.safetensors" for seed in range(3)]
    for seed, path in enumerate(paths):  # Most of these magnitudes are equal.
        save_file({"w": make_weights(seed, 30, 40).sign().bfloat16()}, path)
    out = folder / "out.safetensors"
    outputs = set()
    for first, second, third in permutations(paths):
        merge([first, second, third], out=out, density=0.2, force=True)
        outputs.add(out.read_bytes())
        merge([first, second], out=folder / "part.safetensors", density=0.2, force=True)
        merge([folder / "part.safetensors", third], sources=[first, second], out=out, force=True)
        outputs.add(out.read_bytes())
    assert len(outputs) == 1 and load_file(out)["w"].count_nonzero() == 240
    assert not verify(out, paths).differences

    merge(paths[1:], out=folder / "denser.safetensors", density=0.3)
    with pytest.raises(CheckpointError, match="density"):
        merge([out, folder / "denser.safetensors"], sources=paths, out=None)
    inputs = [out, folder / "denser.safetensors"]
    assert merge(inputs, sources=paths, out=folder / "sparser", density=0.1).num_nonzero == 120


def test_pruning_mask_follows_its_weight() -> None:
    weights = [make_weights(seed, 10, 10) for seed in range(3)]
    inputs = [{"weight_orig": values, "weight_mask": (values != 0).float()} for values in weights]
    merged: Any = merge(inputs, out=None, density=0.2).tensors
    assert merged["weight_mask"].sum() == 20 and torch.equal(merged["weight_mask"] != 0, merged["weight_orig"] != 0)


@pytest.mark.parametrize("density", [0, -1, 20, float("nan")])
def test_density_must_be_a_fraction(density: float) -> None:
    with pytest.raises(ValueError, match="density"):
        merge([{"w": np.ones((2, 2), "f4")}], out=None, density=density)
