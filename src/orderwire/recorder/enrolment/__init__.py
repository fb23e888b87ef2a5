"""The operator's side of a fleet: what each robot may access, and requests for its kept topics."""
