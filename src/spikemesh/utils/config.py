"""Base class of the model, training and outer-optimizer configs.

Configs come from untrusted sources, such as a peer or a downloaded model file. A config also decides how much memory is
allocated. Every field is therefore a scalar that is validated against its annotation when the config is constructed.
"""

from __future__ import annotations

import reprlib
from collections.abc import Mapping
from typing import Any, Self

import msgspec

from spikemesh.errors import InvalidData, UnsupportedFormat, advise_upgrade
from spikemesh.utils.typed_values import read_value


class BaseConfig(msgspec.Struct, frozen=True, kw_only=True):
    """An immutable set of bool, int and float options, each with a default.

    The constructor raises `ValueError` for a value of the wrong type or outside its bounds, including NaN.

    Example:
        class MyConfig(BaseConfig, frozen=True, kw_only=True):
            d_model: Annotated[int, Meta(ge=1, le=4096, description="Width of the residual stream.")] = 256
    """

    def __post_init__(self) -> None:
        # msgspec checks annotations only when decoding, not in the constructor, so convert each field to check it.
        for field in msgspec.structs.fields(self):
            value = getattr(self, field.name)
            try:
                plain = float(value) if isinstance(value, float) else value  # msgspec rejects numpy.float64
                msgspec.structs.force_setattr(self, field.name, msgspec.convert(plain, field.type))
            except msgspec.ValidationError as error:
                problem = "write true or false" if isinstance(field.default, bool) else error
                raise ValueError(f"{field.name} = {reprlib.repr(value)}: {problem}") from error

    @classmethod
    def from_dict(cls, values: Mapping[str, object]) -> Self:
        """Build a config from untrusted values. Missing keys take their defaults.

        Raises:
            InvalidData: A key is unknown, or a value has the wrong type or is out of bounds.
        """
        if unknown := sorted(values.keys() - cls.__struct_fields__):
            raise InvalidData(
                f"unknown config key {unknown[0][:64]!r}.", hint=f"Valid keys: {', '.join(cls.__struct_fields__)}"
            )
        try:
            return cls(**values)
        except ValueError as error:
            raise InvalidData(str(error)) from error

    @classmethod
    def from_typed(cls, values: Mapping[str, object]) -> Self:
        """Like `from_dict`, for values as a user has typed them, such as `2e6` for an int or `AdamW` for `adamw`."""
        converted = dict(values)
        for field in msgspec.structs.fields(cls):
            if field.name in values:
                try:
                    converted[field.name] = read_value(field.name, values[field.name], field.type)
                except ValueError as error:
                    raise InvalidData(f"{field.name} = {reprlib.repr(values[field.name])}: {error}") from error
        return cls.from_dict(converted)

    @classmethod
    def from_run(cls, values: Mapping[str, object]) -> Self:
        """Like `from_dict`, for values that another spikemesh has accepted and put into a run or a model file.

        Raises:
            UnsupportedFormat: This version does not know a key or a value.
        """
        try:
            return cls.from_dict(values)
        except InvalidData as error:
            raise UnsupportedFormat(error.problem, hint=advise_upgrade(may_be_earlier=True)) from error

    def to_dict(self) -> dict[str, bool | int | float | str]:
        """Return all fields by name, in the order of their definition."""
        return msgspec.structs.asdict(self)

    def replace(self, **changes: Any) -> Self:
        """Return a validated copy with the given fields changed."""
        return type(self)(**self.to_dict() | changes)
