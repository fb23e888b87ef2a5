"""A view service without a server: the voters of a group agree on each view by majority."""
