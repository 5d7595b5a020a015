"""All scenarios, by name."""

from oracle import admin, clients, groups, records, shares, transactions

MODULES = (records, admin, clients, groups, transactions, shares)
SCENARIOS = {scenario.__name__: scenario for module in MODULES for scenario in module.SCENARIOS}
