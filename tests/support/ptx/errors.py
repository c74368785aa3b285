"""The two ways in which an emulation fails."""


class KernelError(Exception):
    """The kernel does something whose outcome is undefined on a GPU."""


class UnknownInstructionError(NotImplementedError):
    """The kernel may be right, but the emulator does not implement one of its instructions."""
