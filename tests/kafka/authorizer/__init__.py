"""Compares what the two brokers allow under generated sets of ACLs."""
