"""Small helpers that know nothing about runs or models.

Modules:
    config: The base class of validated configs.
    coordinates: The layout of a model's parameters in one flat vector.
    files: Atomic writes, locks and readable I/O errors.
    hardware: Describes the machine that a result was measured on.
    progress: The interface through which long tasks report their progress.
    system: Everything that differs between Linux, Windows and macOS.
    titles: The words "sealer" and "aggregator", in the forms that messages need.
    typed_values: Reads numbers, units, choices and hours as people type them.
    units: Formats sizes and durations.
"""
