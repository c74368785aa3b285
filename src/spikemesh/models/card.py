"""Write the model card of any export, as Markdown with the YAML front matter that the Hugging Face Hub reads."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from spikemesh import __version__
from spikemesh.lm.dataset import list_dataset_names
from spikemesh.run.admin.credits import list_credited
from spikemesh.run.config.site_config import read_site_config
from spikemesh.swarm.codec import compute_run_id
from spikemesh.utils.files.hub import REPO_ID
from spikemesh.utils.units import format_count

if TYPE_CHECKING:
    from spikemesh.models.evaluation import Evaluation
    from spikemesh.run.folder import RunFolder
    from spikemesh.run.merged_weights import MergedWeights

CARD_NAME = "README.md"
CARD_SUFFIX = ".card.md"
"""A folder has its card under `CARD_NAME`, and a file has it beside itself with this suffix."""
SIGNATURE = "Exported by spikemesh"

UNSAFE_PUNCTUATION = "`|"
"""The characters that can end a code span or a table cell."""

HUB_LICENSES = ("apache-2.0", "mit", "bsd-3-clause", "gpl-3.0", "cc0-1.0", "cc-by-4.0", "cc-by-sa-4.0", "cc-by-nc-4.0")
"""The Hub refuses a card whose front matter has an unknown license, so any but these common ones appears as `other`."""

LIMITS = """\
The model's output may be false, offensive or copied from its training data, so do not rely on it. Nobody has verified
all that each worker trained on, and a worker can plant a backdoor that no loss reveals."""


class Description(NamedTuple):
    """The parts of a card that depend on the kind of model. Untrusted names in them must have passed `quote`.

    Attributes:
        summary: The first paragraph.
        sections: The Markdown that follows it, such as how to use the model.
        metadata: Further fields of the front matter.
        license_note: What else the reader must know about licenses.
    """

    summary: str
    sections: Sequence[str] = ()
    metadata: Mapping[str, object] = {}
    license_note: str = ""


class Measurement(NamedTuple):
    """A model's loss, and the name of the dataset on which it was measured."""

    dataset: str
    evaluation: Evaluation


def find_license(folder: RunFolder | None, chosen: str | None) -> str:
    """Return the license that the user has `chosen`, or else the one on the site of the node in `folder`, or ""."""
    if chosen is not None or folder is None:
        return chosen or ""
    site = read_site_config(folder.path)
    return "" if site is None else site.about.license


def render_card(
    model: Description, run: MergedWeights | None, license_name: str = "", measurement: Measurement | None = None
) -> str:
    """Return the text of a card. `run` is None for a model that comes from a file."""
    title = "spikemesh model" if run is None else sanitize(run.genesis.name)
    datasets = [] if run is None else list_dataset_names(run.records.roster)
    front_matter = _iter_front_matter(model.metadata, title, datasets, measurement, license_name)
    sections = [
        "\n".join(["---", *front_matter, "---"]),
        f"# `{title}`",
        f"{model.summary} {SIGNATURE} {__version__}.",
        *model.sections,
        "## Evaluation",
        _describe_measurement(measurement),
        "## Limits",
        LIMITS,
        "## Training",
    ]
    if run is None:
        sections.append("The model was exported from a file, which does not record its run or its data.")
    else:
        sections += [_describe_data(datasets), _describe_run(run), "## Credits", _describe_workers(run)]
    sections.append("## License")
    if license_name:
        sections.append(f"The model is published under this license: {quote(license_name)}.")
    else:
        sections.append("No license was named for this export. Ask the run's organizer before you use or share it.")
    if model.license_note:
        sections.append(model.license_note)
    return "\n\n".join(sections) + "\n"


def quote(name: str) -> str:
    """Return an untrusted name as a code span."""
    return f"`{sanitize(name)}`"


def sanitize(name: str) -> str:
    """Make an untrusted name safe inside a code span, by replacing unsafe characters with U+FFFD."""
    chars = (char if char.isprintable() and char not in UNSAFE_PUNCTUATION else "\ufffd" for char in name)
    return "".join(chars).strip() or "-"


def _iter_front_matter(
    metadata: Mapping[str, object], title: str, datasets: list[str], measurement: Measurement | None, license_name: str
) -> Iterator[str]:
    fields: dict[str, object] = {"tags": ["spikemesh"], **metadata}
    if license_name:
        fields["license"] = license_name.lower() if license_name.lower() in HUB_LICENSES else "other"
    repos = [repo for repo in map(_get_hub_repo, datasets) if repo]
    if repos:
        fields["datasets"] = repos
    if measurement is not None:
        name = sanitize(measurement.dataset)
        result = {
            "task": {"type": "text-generation"},
            "dataset": {"name": name, "type": name},
            "metrics": [{"type": "bits_per_byte", "value": round(measurement.evaluation.bits_per_byte, 4)}],
        }
        fields["model-index"] = [{"name": title, "results": [result]}]
    for key, value in fields.items():
        yield format_field(key, value)


def format_field(key: str, value: object) -> str:
    """Return one line of the front matter."""
    text = json.dumps(value, ensure_ascii=False)  # JSON is valid YAML.
    # A viewer that knows no front matter renders these lines, so a name must not start an HTML tag or a link.
    return f"{key}: {text}".replace("<", r"\u003c").replace("](", r"]\u0028")


def _describe_measurement(measurement: Measurement | None) -> str:
    if measurement is None:
        return "The loss was not measured for this card."
    dataset, result = measurement
    return (
        "| dataset | documents | bytes | loss (bits per byte) |\n|---|--:|--:|--:|\n"
        f"| `{sanitize(dataset)}` | {result.num_documents:,} | {result.num_bytes:,} | {result.bits_per_byte:.4f} |\n\n"
        "These weights were scored as by `spikemesh eval RUN --data DATA`. "
        "Overlap with the training data was not checked."
    )


def _get_hub_repo(dataset: str) -> str:
    """Return `OWNER/NAME` if the untrusted name of a dataset is `hf:OWNER/NAME`, and otherwise ""."""
    scheme, _, repo = dataset.partition(":")
    return repo if scheme == "hf" and REPO_ID.fullmatch(repo) else ""


def _describe_data(datasets: list[str]) -> str:
    """List the datasets. Their names have no local path, and only the hosts of their URLs."""
    lines = ["The model was trained on this data, although a worker may bring its own text:", ""]
    for name in datasets:
        repo = _get_hub_repo(name)
        if repo:
            lines.append(f"- [`{repo}`](https://huggingface.co/datasets/{repo})")
        elif name:
            lines.append(f"- `{sanitize(name)}`")
        else:
            lines.append("- Unnamed data, because each worker brought its own text")
    lines += ["", "The data's license applies, so read it before you use or share the model."]
    return "\n".join(lines)


def _describe_run(run: MergedWeights) -> str:
    lines = [
        f"- Run ID: `{compute_run_id(run.genesis).hex()}`",
        f"- Digest: `{run.digest.hex()}`",
        f"- Updates: {run.num_updates:,}",
        f"- Tokens: {run.records.num_merged_tokens:,}",
    ]
    if run.genesis.ancestry:
        lines += [
            "",
            "This run continues earlier ones. The data and the credits include them, and these totals do not.",
        ]
    return "\n".join(lines)


def _describe_workers(run: MergedWeights) -> str:
    workers, num_others = list_credited(run.records)
    if not workers:
        return "No worker is credited by name."
    lines = [
        "Members were invited, and guests joined on their own. All choose their names and report their token counts.",
        "",
        "| worker | key | role | updates | tokens |",
        "|---|---|---|--:|--:|",
    ]
    for worker in workers:
        role = "guest" if worker.is_guest else "member"
        name = worker.name or "anonymous"
        lines.append(f"| `{name}` | `{worker.key}` | {role} | {worker.num_updates:,} | {worker.num_tokens:,} |")
    if num_others:
        lines += ["", f"The model also has updates of {format_count(num_others, 'other worker')}."]
    return "\n".join(lines)
