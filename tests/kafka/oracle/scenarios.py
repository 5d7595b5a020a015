"""All scenarios, by name."""

from oracle import admin, groups, records

SCENARIOS = {scenario.__name__: scenario for module in (records, admin, groups) for scenario in module.SCENARIOS}
