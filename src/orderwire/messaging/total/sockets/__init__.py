"""The relay and the member runtime of totally ordered groups."""
