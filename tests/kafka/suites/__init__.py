"""Each module lists the cases of one suite: those that need a broker, without transactions and share groups."""
