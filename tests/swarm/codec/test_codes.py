"""Codes are found in text as people really paste it."""

from __future__ import annotations

import pytest

from spikemesh.swarm.codec.codes import find_codes, format_code
from spikemesh.swarm.crdt.guest_list import derive_code

CODES = [derive_code(number.to_bytes(32)) for number in range(200)]


@pytest.mark.parametrize(
    "dash", ["-", "\N{EN DASH}", "\N{NON-BREAKING HYPHEN}", " - ", "-\r\n", "\\-", "-\N{ZERO WIDTH SPACE}", "\uff0d"]
)
@pytest.mark.parametrize(
    "post", ["{}", "**{}**.", "<code>{}</code>", "_{}_", "my code:\xa0{}!", "我的是{}谢谢", "Mine - {}"]
)
def test_every_code_of_a_thread_is_found_once(dash: str, post: str) -> None:
    typed = [format_code(code).replace("0", "O").replace("1", "l").lower().replace("-", dash) for code in CODES]
    thread = "".join(f"\nsomebody, 2027-01-09 12:00\n{post.format(text)}" for text in [*typed, *typed[:5]])
    assert find_codes(thread) == (tuple(CODES), (), 1)


def test_typos_are_reported_and_other_ids_are_not() -> None:
    code = format_code(CODES[0])
    typo = code[:-1] + ("A" if code[-1] != "A" else "B")
    found = find_codes(f"{typo}, 123e4567-e89b-12d3-a456-426614174000, XY{code}")
    assert found == ((), (typo,), 0)


def test_code_with_a_character_too_few_or_too_many_is_reported() -> None:
    code = "7K2M-9QRT-4WX5-8HJP"
    for index in range(len(code)):
        for typo in (code[:index] + code[index + 1 :], f"{code[:index]}Z{code[index:]}"):
            assert find_codes(f"Mine - {typo.lower()}, thanks") == ((), (typo,), 0)


@pytest.mark.parametrize(
    "text", ["well-done-good-work", "VERY-WELL-DONE-ALL", "text-gray-500-dark", "2024-2025-2026-2027"]
)
def test_words_and_numbers_are_no_mistyped_codes(text: str) -> None:
    assert not find_codes(text).mistyped


def test_codes_of_one_post_are_counted() -> None:
    assert find_codes("\n- ".join(map(format_code, CODES))).max_adjacent == len(CODES)


def test_code_of_a_key_never_changes() -> None:
    """Stored decisions hold codes."""
    assert format_code(CODES[0]) == "VFSE-73AG-K6ZR-JTQG"
