"""All scenarios, by name."""

from oracle import admin, clients, groups, records

SCENARIOS = {scenario.__name__: scenario for module in (records, admin, groups) for scenario in module.SCENARIOS}
