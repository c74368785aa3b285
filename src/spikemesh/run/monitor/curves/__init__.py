"""The curves of training: their `points`, the `loggers` of other programs, and the `recorder` that feeds both."""
