"""Test that auxiliary files come from one source, that skipped files are reported, and that symlinks leak nothing."""

from __future__ import annotations

import errno
import itertools
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from spikemesh.checkpoint import merge
from spikemesh.checkpoint.hf import auxiliary_files
from spikemesh.checkpoint.hf.auxiliary_files import scan_folder
from spikemesh.checkpoint.io import writer
from spikemesh.errors import CheckpointError, InvalidData, StoreError
from spikemesh.utils.files.hub import shorten_cache_paths
from testbed.machine import IS_WINDOWS, needs_posix
from tests.checkpoint.files import f32, list_leftovers, read_safetensors, values, write_safetensors

FILES = ("config.json", "tokenizer.json", "tokenizer_config.json", "merges.txt", "chat_template.jinja")
EXTRA_FILES = (
    "configuration_x.py",
    "qwen.tiktoken",
    "tokenizer.model.v3",
    "modules.json",
    "1_Pooling/config.json",
    "LICENSE",
)


def write_model(path: Path, texts: Mapping[str, str], *, value: float = 1, weights: str = "model.safetensors") -> Path:
    path.mkdir()
    write_safetensors(path / weights, {"w": f32(value, value)})
    for name, text in texts.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_text(text)
    return path


def make_aux_files(owner: str, *names: str) -> dict[str, str]:
    """Return files that name their owner, in ways that a merge accepts. Chat templates would have to be equal."""
    marked = {name: json.dumps({"_of": owner, "_file": name}) for name in names or FILES}
    return {name: "template" if name == "chat_template.jinja" else text for name, text in marked.items()}


def read_folder(folder: Path) -> dict[str, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in files}


# ---- choosing the source ---------------------------------------------------------------------------------------------


def test_tie_break_ignores_order_duplicates_and_grouping(folder: Path) -> None:
    inputs = [
        write_model(folder / name, make_aux_files(name), value=value) for value, name in enumerate("ABC", start=1)
    ]
    orders = [merge(order, out=folder / "".join(p.name for p in order)) for order in itertools.permutations(inputs)]
    orders.append(merge([*inputs, inputs[0]], out=folder / "twice"))
    for number, (*pair, last) in enumerate(itertools.permutations(inputs)):
        other = write_model(folder / f"other{number}", make_aux_files(str(number)))
        first_step = merge(pair, out=folder / f"pair{number}", aux_from=other).out
        orders.append(merge([first_step, last], sources=pair, out=folder / f"grouped{number}"))
    assert len({tuple(sorted(read_folder(report.out).items())) for report in orders}) == 1
    sources = {report.aux_files.folder.name for report in orders}
    assert len(sources) == 1 and sources < set("ABC")


def test_aux_from_overrides_inputs_which_override_the_base(folder: Path) -> None:
    base, a, b, other = (
        write_model(folder / name, make_aux_files(name), value=i) for i, name in enumerate(("base", "a", "b", "other"))
    )
    assert merge([a, b], base=base, out=folder / "M").aux_files.folder in (a, b)
    assert merge([a / "model.safetensors"], base=base, out=folder / "from base").aux_files.folder == base
    report = merge([a, b], base=base, aux_from=other, out=folder / "N")
    assert (report.out / "config.json").read_bytes() == (other / "config.json").read_bytes()
    with pytest.raises(CheckpointError, match="has no config files to copy"):
        merge([a, b], aux_from=write_model(folder / "empty", {}), out=folder / "O")


def test_files_of_different_folders_are_not_mixed(folder: Path) -> None:
    a = write_model(folder / "a", make_aux_files("a", "config.json"))
    b = write_model(folder / "b", make_aux_files("b", "config.json", "tokenizer.json"), value=3)
    assert set(read_folder(merge([a, b], weights=[2, 1], out=folder / "M").out)) == {"model.safetensors", "config.json"}
    assert merge([a, b], out=folder / "N").aux_files.folder == b  # With equal weights, the tokenizer is not lost.


# ---- copied and skipped files ----------------------------------------------------------------------------------------


def test_input_with_extra_layers_provides_the_config(folder: Path) -> None:
    """Only the config of a fine-tuned classifier records its number of labels."""
    base, other, classifier = (write_model(folder / name, make_aux_files(name)) for name in ("base", "other", "headed"))
    write_safetensors(classifier / "model.safetensors", {"w": f32(4, 4), "classifier.weight": f32(1)})
    for options in ({"base": base}, {}, {"weights": [1, 9]}):
        merge([classifier, other], out=folder / "out", force=True, **options)  # type: ignore[arg-type]
        assert read_folder(folder / "out")["config.json"] == read_folder(classifier)["config.json"]


def test_config_must_be_chosen_if_no_input_has_all_layers(folder: Path) -> None:
    pretrained, classifier, other = (
        write_model(folder / name, make_aux_files(name)) for name in ("pretrained", "headed", "other")
    )
    write_safetensors(pretrained / "model.safetensors", {"w": f32(2, 2), "cls.a": f32(1), "cls.b": f32(1)})
    for path, size in ((classifier, 3), (other, 2)):
        write_safetensors(path / "model.safetensors", {"w": f32(4, size), "classifier.weight": f32(*range(size))})
        (path / "config.json").write_text(json.dumps({"id2label": {str(i): "" for i in range(size)}}))
    with pytest.raises(CheckpointError, match="--aux-from"):
        merge([classifier, pretrained], out=folder / "out", keep_unmatched=True)
    merge([classifier, pretrained], out=folder / "out", keep_unmatched=True, aux_from=classifier)
    merge([classifier, pretrained], out=folder / "out.safetensors", keep_unmatched=True)
    merge([classifier, pretrained], out=folder / "out", exclude=["cls.*"], force=True)
    assert read_folder(folder / "out")["config.json"] == read_folder(classifier)["config.json"]
    for number, path in ((1, classifier), (2, other)):
        rules = {"take": [f"classifier.*={number}"], "exclude": ["cls.*"]}
        merge([classifier, other], base=pretrained, **rules, out=folder / "out", force=True)
        assert read_folder(folder / "out")["config.json"] == read_folder(path)["config.json"]


def test_skipped_files_are_reported(folder: Path) -> None:
    skipped = [
        *("README.md", "training_args.bin", "trainer_state.json", "pytorch_model.bin"),
        *("model.fp16.safetensors.index.json", "sample.wav", "media/x.png", ".env"),
    ]
    nested = ["onnx/model.onnx", "checkpoint-5/config.json", "checkpoint-5/model.safetensors"]
    names = ["config.json", *skipped, *nested, "wandb/run.json", ".git/config"]
    a = write_model(folder / "A", dict.fromkeys(names, "{}"))
    (a / "empty").mkdir()
    if not IS_WINDOWS:
        os.mkfifo(a / "pipe.json")
        skipped.append("pipe.json")
    report = merge([a], out=folder / "M")
    assert set(read_folder(report.out)) == {"model.safetensors", "config.json"}
    assert set(report.aux_files.skipped) == {*skipped, "wandb/", ".git/"}
    assert report.aux_files.submodels == ("checkpoint-5/", "onnx/")
    assert set(merge([a], out=folder / "M.safetensors").aux_files.skipped) == {"config.json", *report.aux_files.skipped}


def test_folder_without_config_is_not_copied(folder: Path) -> None:
    a = write_model(folder / "A", {"notes.txt": "mine", "accounts.json": "{}"})
    report = merge([a], out=folder / "M")
    assert set(read_folder(report.out)) == {"model.safetensors"}
    assert report.aux_files.skipped == ("accounts.json", "notes.txt")


# ---- malicious folders -----------------------------------------------------------------------------------------------


@needs_posix("symbolic links")
def test_symlinks_are_followed_only_inside_the_folder(folder: Path) -> None:
    (folder / "private").mkdir()
    (folder / "private" / "key.txt").write_text("secret")
    a = write_model(
        folder / "A", {"config.json": "{}", "real.txt": "inside", "sub/x.json": "{}", ".git/config": "token"}
    )
    links = {
        "absolute.txt": folder / "private" / "key.txt",
        "relative.txt": Path("../private/key.txt"),
        "sub/nested.txt": Path("../../private/key.txt"),
        "passwords.txt": Path("/etc/passwd"),
        "process.txt": Path("/proc/self/environ"),
        "folder.txt": folder / "private",
        "twice.txt": Path("relative.txt"),
        "token.txt": Path(".git/config"),
        "broken.txt": Path("gone"),
        "loop.txt": Path("loop.txt"),
        "here.json": folder / "A" / "sub",
    }
    for name, target in links.items():
        (a / name).symlink_to(target)
    (a / "fine.txt").symlink_to("real.txt")
    report = merge([a], out=folder / "M")
    assert b"secret" not in b"".join(read_folder(report.out).values())
    assert set(read_folder(report.out)) == {"model.safetensors", "config.json", "real.txt", "fine.txt", "sub/x.json"}
    assert (report.out / "fine.txt").read_text() == "inside" and not (report.out / "fine.txt").is_symlink()
    assert set(report.aux_files.skipped) == {".git/", *links}


@needs_posix("symbolic links")
def test_hub_cache_symlinks_are_followed(folder: Path) -> None:
    """Symlinks into the model's `blobs` folder are followed, unless that folder is itself a symlink."""
    repository = folder / "models--of--somebody"
    snapshot = repository / "snapshots" / "abc"
    blobs = repository / "blobs"
    snapshot.mkdir(parents=True)
    blobs.mkdir()
    write_safetensors(blobs / "1", {"w": f32(1)})
    (blobs / "2").write_text("{}")
    (repository / "refs.txt").write_text("beside")
    for name, target in {"model.safetensors": "1", "config.json": "2", "tokenizer/a.json": "2"}.items():
        (snapshot / name).parent.mkdir(exist_ok=True)
        (snapshot / name).symlink_to(blobs / target)
    (snapshot / "beside.txt").symlink_to(repository / "refs.txt")
    result = merge([snapshot], out=folder / "M")
    assert set(read_folder(result.out)) == {"model.safetensors", "config.json", "tokenizer/a.json"}

    assert result.aux_files.skipped == ("beside.txt",)

    (folder / "private").mkdir()
    (folder / "private" / "2").write_text("secret")
    blobs.rename(folder / "elsewhere")
    blobs.symlink_to(folder / "private")  # A malicious archive could contain such a link.
    assert scan_folder(snapshot, ["model.safetensors"]).files == {}


def test_junctions_are_not_entered(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On Windows, a junction looks like a folder to all but `is_link`. Wine cannot create one."""
    a = write_model(folder / "A", {"config.json": "{}", "junction/private.json": "{}"})
    monkeypatch.setattr(auxiliary_files, "is_link", lambda path: path.name == "junction")
    scanned = scan_folder(a, ["model.safetensors"])
    assert list(scanned.files) == ["config.json"]
    assert scanned.skipped == ("junction",)


def test_unreadable_subfolder_is_skipped(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = write_model(folder / "a", make_aux_files("a", "config.json", "lost+found/a.json"))
    scandir = os.scandir

    def refuse_subfolder(path: Any) -> Any:  # File modes would not stop root.
        if str(path).endswith("lost+found"):
            raise PermissionError(errno.EACCES, "Permission denied")
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", refuse_subfolder)
        report = merge([model], out=folder / "out")
    assert list(report.aux_files.files) == ["config.json"]
    assert report.aux_files.skipped == ("lost+found/",)


def test_cache_paths_of_windows_are_shortened(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commit = "9" * 40
    assert shorten_cache_paths(rf"in C:\Users\me\hub\models--a--b\snapshots\{commit}.") == "in a/b."
    cache = folder / "Jane Doe" / "hub"
    monkeypatch.setenv("HF_HUB_CACHE", str(cache))
    assert shorten_cache_paths(f"in {cache / 'models--a--b' / 'snapshots' / commit}.") == "in a/b."


@pytest.mark.long
def test_shorten_cache_paths_is_fast_on_adversarial_text() -> None:
    """Tensor names are untrusted. With regex backtracking, this test would not finish."""
    snapshot = f"/home/me/.cache/huggingface/hub/models--some.body--a-model/snapshots/{'9' * 40}"
    assert shorten_cache_paths(f"{snapshot}/x is not {snapshot}") == "some.body/a-model/x is not some.body/a-model"
    for text in (
        r"/a\a" * 50_000 + "/models--",
        "\\a" * 100_000 + "models--",
        "/models--" * 20_000,
        "/models--a--" + "b--" * 50_000,
    ):
        assert shorten_cache_paths(text) == text


@pytest.mark.parametrize("variable", ["HF_HOME", "HF_HUB_CACHE", "XDG_CACHE_HOME"])
def test_downloaded_model_is_found_by_hub_name(folder: Path, monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    """A Hub name resolves to its cache folder, but a local path of the same name takes precedence."""
    for name in ("HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv(variable, str(folder))
    monkeypatch.chdir(folder)
    subfolder = {"HF_HOME": "hub", "HF_HUB_CACHE": "", "XDG_CACHE_HOME": "huggingface/hub"}[variable]
    commit = "9" * 40
    repository = folder / subfolder / "models--some.body--a-model"
    (repository / "snapshots").mkdir(parents=True)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(commit)
    snapshot = write_model(repository / "snapshots" / commit, make_aux_files("s"), value=5)
    report = merge(["some.body/a-model"], out=folder / "M", aux_from="some.body/a-model")
    assert list(report.sources.values()) == [snapshot] and (folder / "M" / "config.json").exists()
    (folder / "some.body").mkdir()
    here = write_model(folder / "some.body" / "a-model", make_aux_files("h"))
    assert [folder / path for path in merge(["some.body/a-model"], out=folder / "N").sources.values()] == [here]
    (repository / "refs" / "main").write_text("../../../../secret")
    for name in ("some.body/other", "x/../y"):
        with pytest.raises(CheckpointError, match="does not exist"):
            merge([name], out=folder / "O")
    with pytest.raises(CheckpointError, match=r"use hf:no\.body/other"):
        merge(["no.body/other"], out=folder / "O")


def test_size_and_count_limits_are_enforced(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    a = write_model(folder / "A", {"config.json": "{}"} | {f"b/{i:03}.json": "12345" for i in range(30)})
    with (a / "huge.json").open("wb") as file:
        file.truncate(auxiliary_files.MAX_FILE_BYTES + 1)
    assert scan_folder(a).skipped == ("huge.json", "model.safetensors")
    for limit, value in (("MAX_FILES", 11), ("MAX_BYTES", 52)):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(auxiliary_files, limit, value)
            result = scan_folder(a)
        assert set(result.files) == {"config.json", *(f"b/{i:03}.json" for i in range(10))}
        assert len(result.skipped) == 22
    monkeypatch.setattr(auxiliary_files, "MAX_ENTRIES", 10)
    result = scan_folder(a)
    assert list(result.files) == ["config.json"] and "b/" in result.skipped


def test_depth_limit_is_enforced(folder: Path) -> None:
    a = write_model(folder / "A", {"config.json": "{}"})
    path = a
    for _ in range(40):
        path = path / "f"
        path.mkdir()
        (path / "x.json").write_text("{}")
    result = scan_folder(a, ["model.safetensors"])
    assert set(result.files) == {"config.json", "f/x.json", "f/f/x.json", "f/f/f/x.json"}
    assert result.skipped == ("f/f/f/f/",)


def test_file_changed_after_scan_is_not_copied(folder: Path) -> None:
    a = write_model(folder / "A", {"config.json": "{}", "vocab.txt": "abc"})
    result = scan_folder(a).files["vocab.txt"]
    (a / "vocab.txt").write_text("longer than it was")
    with pytest.raises(InvalidData, match="changed while it was being read"):
        result.read()


@needs_posix("symbolic links")
def test_file_replaced_by_a_link_after_scan_is_not_copied(folder: Path) -> None:
    a = write_model(folder / "A", {"config.json": "{}", "vocab.txt": "ab"})
    result = scan_folder(a).files["vocab.txt"]
    (a / "vocab.txt").unlink()
    (a / "vocab.txt").symlink_to(a / "config.json")
    with pytest.raises(Exception, match="vocab"):
        result.read()


# ---- output file names -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("stem", "index"),
    [
        ("adapter_model", "adapter_model.safetensors.index.json"),
        ("diffusion_pytorch_model", "diffusion_pytorch_model.safetensors.index.json"),
        ("diffusion_pytorch_model.fp16", "diffusion_pytorch_model.safetensors.index.fp16.json"),
        ("consolidated", "consolidated.safetensors.index.json"),
        ("somebodys_name", "somebodys_name.safetensors.index.json"),
    ],
)
def test_common_file_stem_is_kept(folder: Path, stem: str, index: str) -> None:
    weights = f"{stem}.safetensors"
    config = {"config.json": '{"r": 2}'}
    a = write_model(folder / "A", config, value=1, weights=weights)
    b = write_model(folder / "B", config, value=3, weights=weights)
    single = merge([a, b], out=folder / "M").out
    assert set(read_folder(single)) == {weights, "config.json"}
    assert values(read_safetensors(single / weights)["w"]) == [2, 2]
    write_safetensors(a / weights, {"w": f32(1, 1), "v": f32(1)})
    shards = merge([a], out=folder / "S", shard_bytes=8).out
    names = {f"{stem}-{number:05}-of-00002.safetensors" for number in (1, 2)}
    assert set(read_folder(shards)) == {index, *names, "config.json"}
    assert set(json.loads((shards / index).read_text())["weight_map"].values()) == names
    remerged = merge([shards, b], sources=[a], out=folder / "again").out
    assert set(read_folder(remerged)) == {weights, "config.json"}


def test_differing_stems_fall_back_to_model(folder: Path) -> None:
    a = write_model(folder / "A", {}, weights="diffusion_pytorch_model.safetensors")
    b = write_model(folder / "B", {}, value=3, weights="pytorch.safetensors")
    assert set(read_folder(merge([a, b], out=folder / "M").out)) == {"model.safetensors"}
    odd = [a / "diffusion_pytorch_model.safetensors", write_safetensors(folder / "x.safetensors", {"w": f32(1, 2)})]
    assert set(read_folder(merge(odd, out=folder / "N").out)) == {"model.safetensors"}
    assert set(read_folder(merge(odd[:1], out=folder / "O").out)) == {"diffusion_pytorch_model.safetensors"}
    assert set(read_folder(merge(odd[1:], out=folder / "P").out)) == {"model.safetensors"}


@pytest.mark.parametrize("name", ["merged.pt", "merged.bin", "merged.ckpt", "merged.SAFETENSORS", "merged.gguf"])
def test_output_suffix_of_another_format_is_rejected(folder: Path, name: str) -> None:
    a = write_model(folder / "A", {})
    with pytest.raises(CheckpointError, match=r"written as safetensors.*such as .*merged\.safetensors\. For a folder"):
        merge([a], out=folder / name)
    assert not (folder / name).exists()


# ---- updating config.json --------------------------------------------------------------------------------------------

CONFIG = '{"dtype": "bfloat16",\n "note": "\\"dtype\\": \\"bfloat16\\"", "eps": 1.0e-5,'
CONFIG += '\n "text": {"torch_dtype" : "float32"}}'


@pytest.mark.parametrize(("dtype", "name"), [("f32", "float32"), ("f16", "float16")])
def test_config_dtype_is_updated(folder: Path, dtype: str, name: str) -> None:
    a = write_model(folder / "A", {"config.json": CONFIG})
    b = write_model(folder / "B", {"config.json": CONFIG}, value=3)
    report = merge([a, b], out=folder / "M", dtype=dtype)
    expected = CONFIG.replace('"dtype": "bfloat16",', f'"dtype": "{name}",').replace(': "float32"', f': "{name}"')
    assert (report.out / "config.json").read_text() == expected
    assert ("dtype", "bfloat16", name) in [(c.key, c.before, c.after) for c in report.config_changes]


def test_correct_config_dtype_is_unchanged(folder: Path) -> None:
    config = '{"dtype": "float32"}'
    report = merge([write_model(folder / "A", {"config.json": config})], out=folder / "M")
    assert (report.out / "config.json").read_text() == config and report.config_changes == ()


def write_lm(path: Path, tied: bool, *, head: float | None = None) -> Path:
    write_model(path, {"config.json": json.dumps({"tie_word_embeddings": tied})})
    tensors = {"model.embed_tokens.weight": f32(1, 2)} | ({} if head is None else {"lm_head.weight": f32(1, head)})
    write_safetensors(path / "model.safetensors", tensors)
    return path


def test_tied_weights_stay_tied(folder: Path) -> None:
    """A torch file stores a tied weight under both names, and a base's setting can differ from its fine-tunes'."""

    def tied(out: Path) -> bool:
        return bool(json.loads((out / "config.json").read_text())["tie_word_embeddings"])

    same = write_lm(folder / "A", True, head=2)
    other = write_lm(folder / "B", True, head=3)
    alone = write_lm(folder / "C", True)
    assert tied(merge([same], out=folder / "1").out)
    assert not tied(merge([other], out=folder / "2").out)
    assert tied(merge([alone], out=folder / "3").out)
    base = write_lm(folder / "base", False)
    assert tied(merge([alone], base=base, aux_from=base, out=folder / "4").out)


def test_head_in_only_base_or_only_inputs_is_rejected(folder: Path) -> None:
    """A head that is a copy of the embedding is allowed. See test_tied_and_pruned.py."""
    with_head = [write_lm(folder / name, True, head=3) for name in ("base+head", "ft1+head", "ft2+head")]
    without = [write_lm(folder / name, True) for name in ("base", "ft1", "ft2")]
    for (base, *_), (_, *tuned) in ((with_head, without), (without, with_head)):
        with pytest.raises(CheckpointError, match=r"lm_head\.weight.*tied.*--exclude.*--take"):
            merge(tuned, base=base, out=folder / "never")
        out = merge(tuned, base=base, out=folder / "out", exclude=["lm_head.weight"], force=True).out
        assert out is not None and json.loads((out / "config.json").read_text())["tie_word_embeddings"]
    merge(without[1:], base=with_head[0], out=folder / "own", take=["lm_head.weight=base"])


def test_headless_base_is_accepted(folder: Path) -> None:
    """Many models are published without an LM head."""
    base = write_lm(folder / "base", True)
    (base / "config.json").write_text('{"architectures": ["LlamaModel"]}')
    tuned = [write_lm(folder / name, False, head=head) for name, head in (("ft1", 2), ("ft2", 3))]
    assert merge(tuned, base=base, out=folder / "out").num_tensors == 2


def test_excluding_the_head_ties_embeddings(folder: Path) -> None:
    """Otherwise a loader would initialize the head at random."""
    inputs = [write_lm(folder / "A", False, head=2), write_lm(folder / "B", False, head=3)]
    (inputs[0] / "config.json").write_text('{"a": 1}')
    for source in inputs:
        out = merge(inputs, out=folder / "M", exclude=["lm_head.weight"], aux_from=source, force=True).out
        assert out is not None and json.loads((out / "config.json").read_text())["tie_word_embeddings"]


# ---- replacing an existing output ------------------------------------------------------------------------------------


def test_force_replaces_previous_output_and_its_aux_files(folder: Path) -> None:
    texts = {"config.json": "{}", **dict.fromkeys(EXTRA_FILES, "{}")}
    a = write_model(folder / "A", texts)
    b = write_model(folder / "B", texts, value=3)
    out = merge([a], out=folder / "M", shard_bytes=4).out
    assert merge([a, b], out=out, force=True).aux_files.skipped == ()
    assert set(read_folder(out)) == {"model.safetensors", *texts} and not list_leftovers(folder)
    c = write_model(folder / "C", {"config.json": "{}"}, value=9)
    before = read_folder(out)
    with pytest.raises(CheckpointError, match=r"such as 1_Pooling/config\.json, and replacing it would delete"):
        merge([c], out=out, force=True)  # The new output has no such file, so it could be the user's.
    assert read_folder(out) == before and not list_leftovers(folder)


@pytest.mark.parametrize("name", ["optimizer.pt", "trainer_state.json", "sub/train.py", "a.csv", ".env", "notes.txt"])
def test_force_never_deletes_unrelated_files(folder: Path, name: str) -> None:
    a = write_model(folder / "A", {"config.json": "{}"})
    out = write_model(folder / "M", {"config.json": "{}", name: "precious"})
    before = read_folder(out)
    with pytest.raises(CheckpointError, match=f"such as {name}, and replacing it would delete"):
        merge([a], out=out, force=True)
    assert read_folder(out) == before


def test_force_replaces_all_files_of_one_published_model(folder: Path) -> None:
    texts = ("config.json", "vocab.txt", "special_tokens.txt", "LICENSE.txt", "USE_POLICY", "spiece.model")
    old = write_model(folder / "M", dict.fromkeys(texts, "old"))
    names = ("model.fp16.safetensors", "pytorch_model-00001-of-00002.bin", "v_head.safetensors", "consolidated.00.pth")
    for name in names:
        (old / name).write_bytes(b"old")
    merge([write_model(folder / "A", {"config.json": "{}"})], out=old, force=True)
    assert set(read_folder(old)) == {"model.safetensors", "config.json"}


COLLECTIONS = [("ft1", "ft2"), ("ft1", "model"), ("ft1", "pytorch_model-00001-of-00002"), ("ft1", "model.epoch2")]


@pytest.mark.parametrize("others", COLLECTIONS)
def test_force_never_deletes_several_models(folder: Path, others: tuple[str, ...]) -> None:
    """Many users keep all their models in one folder, including the inputs of this merge."""
    models = write_model(folder / "models", {"config.json": "{}"})
    (models / "model.safetensors").unlink()
    for number, name in enumerate(others):
        write_safetensors(models / f"{name}.safetensors", {"w": f32(number + 1)})
    before = read_folder(models)
    with pytest.raises(
        CheckpointError, match=r"contains 2 checkpoints, such as ft1\.safetensors and .*Choose another name"
    ):
        merge([models / f"{name}.safetensors" for name in others], out=models, force=True)
    assert read_folder(models) == before


def test_single_file_is_not_written_next_to_shards(folder: Path) -> None:
    write_safetensors(folder / "a.safetensors", {"w": f32(1), "v": f32(2)})
    out = merge([folder / "a.safetensors"], out=folder / "M", shard_bytes=4).out
    before = read_folder(out)
    for _ in range(2):
        with pytest.raises(CheckpointError, match=r"would be next to model.*loaders would mix up.*--force"):
            merge([folder / "a.safetensors"], out=out / "model.safetensors", force=True)
        assert read_folder(out) == before
        (out / "model.safetensors.index.json").unlink(missing_ok=True)
        before.pop("model.safetensors.index.json", None)
    merge([folder / "a.safetensors"], out=out / "another.safetensors")


@pytest.mark.parametrize("out", ["out", "out.safetensors"])
def test_unreadable_output_replaces_nothing(folder: Path, monkeypatch: pytest.MonkeyPatch, out: str) -> None:
    a = write_model(folder / "A", {"config.json": "{}"})
    merge([a], out=folder / out)
    before = read_folder(folder)
    real = writer.OutputFile.write

    def damaged(file: writer.OutputFile, offset: int, data: writer.Bytes) -> None:
        data = data.copy()
        if offset == 0:
            data[9:20] = 7
        real(file, offset, data)

    monkeypatch.setattr(writer.OutputFile, "write", damaged)
    with pytest.raises(StoreError, match="was written but cannot be read back"):
        merge([a], out=folder / out, force=True)
    assert read_folder(folder) == before
