"""The laboratory, which tests Orderwire and repeats the papers' experiments.

It adds the commands `lab`, `sim`, `vectors` and `chaos`. Orderwire itself never imports it.

- `sim` runs the protocol cores in virtual time, beside the papers' `baselines`.
- `experiments` runs the simulator on Spark, with one file for each of the papers' figures.
- `chaos` injects faults into real processes.
- `oracles` and `generators` check the audit: slow, literal definitions, and synthetic traces.
- `codegen` writes the Kafka codec.
"""
