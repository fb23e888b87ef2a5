"""The publish/subscribe workload of `orderwire chaos`: real participants under seeded faults."""
