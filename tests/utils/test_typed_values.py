"""A value means the same however and wherever it is typed, or is refused."""

from __future__ import annotations

from decimal import Decimal
from pathlib import Path

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.lm.presets import load_preset, parse_overrides
from spikemesh.run.admin.credits import is_name_altered
from spikemesh.run.config.link import Link, parse_link
from spikemesh.run.config.node_config import NodeConfig, parse_options, read_node_config
from spikemesh.ui.cli import build_app, name_prompt
from spikemesh.utils.typed_values import MINUTES_PER_DAY, format_hours, parse_hours, parse_number, read_value

MINUTES = st.integers(0, MINUTES_PER_DAY - 1) | st.sampled_from(range(0, MINUTES_PER_DAY, 60))


@given(
    cents=st.integers(0, 10**14),
    marks=st.sampled_from([("", "."), ("", ","), (",", "."), (".", ","), (" ", ","), ("\u202f", ","), ("\u2019", ".")]),
)
def test_numbers_of_all_locales_are_read_exactly(cents: int, marks: tuple[str, str]) -> None:
    number = Decimal(cents) / 100
    text = f"{number:,.2f}".translate({ord(","): marks[0], ord("."): marks[1]})
    assert parse_number(text) == number


@given(st.floats(allow_nan=False, allow_infinity=False) | st.integers(-(2**64), 2**64))
def test_numbers_mean_what_they_mean_in_python(number: float) -> None:
    assert read_value("x", repr(number), type(number)) == number


@given(st.text("0123456789 .,_'e-+:kmgbtapsho/%²", max_size=12))
def test_any_text_is_read_or_refused(text: str) -> None:
    for name in ("monthly-gb", "hours", "for", "link", "threads", "train", "precision"):
        try:
            config = NodeConfig().with_options({name: text})
        except ValueError as error:
            assert name in str(error)
        else:
            assert config.with_options({}) == config


@pytest.mark.parametrize("text", ["", ".", "1,2,3", "1 2", "4k", "10²", "nan", "1e", "1e999", "0x10", "1.5"])
def test_doubtful_whole_number_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="number"):
        read_value("seq_len", text, int)


@given(start=MINUTES, end=MINUTES, style=st.sampled_from(["{H:02}:{M:02}", "{h}:{M:02}{p}m", "{h}.{M:02} {p}.M."]))
def test_hours_on_both_clocks_agree(start: int, end: int, style: str) -> None:
    def write(minutes: int) -> str:
        hour, minute = divmod(minutes, 60)
        return style.format(H=hour, h=hour % 12 or 12, M=minute, p="ap"[hour // 12])

    is_ambiguous = "H" in style and 600 <= end < start < 780  # Neither time has a leading zero.
    if start != end and not is_ambiguous:
        assert parse_hours(f"{write(start)} \u2013 {write(end)}") == ((start, end),)
        assert parse_hours(format_hours([(start, end)])) == ((start, end),)


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("monthly-gb", "1 TB", 1000),
        ("monthly-gb", "250,5", 250.5),
        ("monthly-gb", "1,000 GB", 1000),
        ("max-mbit", "500 kbit/s", 0.5),
        ("max-load", "50 %", 50),
        ("hours", "10-7am", "22-7"),
        ("hours", "9-5pm", "9-17"),
        ("hours", "from 2200 to 0730", "22-7:30"),
        ("hours", "noon to midnight", "12-0"),
        ("hours", "Always", ""),
        ("hours", "9-5", None),
        ("hours", "12:30-6", None),
        ("monthly-gb", "20 GBit", None),
    ],
)
def test_file_flag_and_set_agree(tmp_path: Path, name: str, text: str, value: object) -> None:
    def read_flag() -> NodeConfig:
        join = typer.main.get_command(build_app("join")).commands["join"]
        typed = join.make_context("join", [f"--{name}", text]).params[name.replace("-", "_")]
        return NodeConfig().with_options({name: typed})

    (tmp_path / "config.toml").write_text(f'{name} = "{text}"')
    readers = (
        lambda: read_node_config(tmp_path),
        lambda: NodeConfig().with_options(parse_options([f"{name}={text}"])),
        read_flag,
    )
    for read in readers:
        if value is None:
            with pytest.raises(Exception, match=r"expected a number|the day or the night"):
                read()
        else:
            assert getattr(read(), name.replace("-", "_")) == value


@given(start=MINUTES, end=MINUTES)
def test_saved_hours_of_an_earlier_version_keep_their_meaning(
    tmp_path_factory: pytest.TempPathFactory, start: int, end: int
) -> None:
    folder = tmp_path_factory.getbasetemp()
    if start != end:
        text = "-".join(f"{minutes // 60}:{minutes % 60:02}".removesuffix(":00") for minutes in (start, end))
        (folder / "config.toml").write_text(f'version = 1\nhours = "{text}"')
        assert parse_hours(read_node_config(folder).hours) == ((start, end),)


def test_presets_take_values_as_people_write_them(tmp_path: Path) -> None:
    (tmp_path / "mine.toml").write_text('[train]\nbudget_tokens = 2e6\noptimizer = "AdamW"\n[outer]\nround_s = "2 min"')
    typed = parse_overrides(["train.budget_tokens=2M", "train.optimizer=ADAMW", "outer.round_s=1m60s"])
    for preset in (load_preset(tmp_path / "mine.toml"), load_preset(None, typed)):
        assert (preset.train.budget_tokens, preset.train.optimizer, preset.outer.round_s) == (2_000_000, "adamw", 120)


def test_one_unit_applies_to_both_speeds_of_a_link() -> None:
    assert parse_link("1/0,5 Gbit/s") == parse_link("1 Gbit/s / 500") == Link(1000, 500)


def test_a_name_is_altered_only_after_its_owner_has_seen_the_result(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    answers = iter(["🙂 <3", "José <b>Ñu</b>", "José <b>Ñu</b>"])
    monkeypatch.setattr(name_prompt, "wait_for_answer", lambda _: True)
    monkeypatch.setattr("builtins.input", lambda: next(answers))
    assert name_prompt.ask_for_name() == "José <b>Ñu</b>" and not [*answers]
    assert "'José_b_Ñu_b'" in capsys.readouterr().out and not is_name_altered("José María Ñu")
