"""Turn a cohort into an aggregate, and screen out the updates that do not help.

The package has only the arithmetic, and uses no network or clock. Start with `Screening.close_cohort` in `screening`,
which applies the rules in turn. See docs/design/aggregation.md.
"""
