"""Sends the same requests to Kafka and to Busbar, and compares the responses field by field."""
