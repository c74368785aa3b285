"""Frozen settings of plain scalars that come from outside, such as a genesis or a preset."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, ClassVar, Self, get_type_hints

from spikemesh.errors import InvalidData


class BaseConfig:
    """A frozen dataclass, every field of which has a bool, int or float default of its own type."""

    later: ClassVar[frozenset[str]] = frozenset()
    """Settings that came after runs were made without them."""

    def stored(self) -> dict[str, bool | int | float | str]:
        """What a run keeps: of later settings only those that are not the default.

        So the same settings make the same run as before, and older versions can take part in it.
        """
        defaults = {field.name: field.default for field in fields(self)}  # type: ignore[arg-type]
        return {
            name: value for name, value in self.to_dict().items() if name not in self.later or value != defaults[name]
        }

    def to_dict(self) -> dict[str, bool | int | float | str]:
        return {field.name: getattr(self, field.name) for field in fields(self)}  # type: ignore[arg-type]

    @classmethod
    def from_dict(cls, values: Mapping[str, object]) -> Self:
        """Raises `InvalidData` for an unknown key, a wrong type or a value that the class refuses."""
        types: dict[str, type] = {field.name: type(field.default) for field in fields(cls)}  # type: ignore[arg-type]
        checked: dict[str, Any] = {}
        for name, value in values.items():
            wanted = types.get(name)
            if wanted is None:
                raise InvalidData(
                    f"expected settings among {sorted(types)}, got {name[:64]!r}; was it made by another version?"
                )
            if isinstance(value, bool) != (wanted is bool) or not isinstance(
                value, (int, float) if wanted is float else int
            ):
                raise InvalidData(f"expected {name} to be {wanted.__name__}, got {type(value).__name__}")
            checked[name] = value
        try:
            return cls(**{name: types[name](value) for name, value in checked.items()})
        except (ValueError, OverflowError) as error:
            raise InvalidData(f"settings out of bounds: {error}") from error

    @classmethod
    def words(cls) -> dict[str, str]:
        """What the fields are, by name, for those that say so: `width: Annotated[int, "Channels."]`."""
        hints = get_type_hints(cls, include_extras=True)
        return {name: hint.__metadata__[0] for name, hint in hints.items() if hasattr(hint, "__metadata__")}

    def check_bounds(self, *bounds: tuple[str, float, float]) -> None:
        """`ValueError` unless every named field lies in low..high, ends included; NaN does not."""
        for name, low, high in bounds:
            value = getattr(self, name)
            if not low <= value <= high:
                raise ValueError(f"{name} must lie in {low}..{high}, got {value}")
