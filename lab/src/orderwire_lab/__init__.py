"""The simulator, the papers' experiments, baseline algorithms and synthetic traces.

Only the commands `sim`, `vectors` and `lab` import this package. `messaging.causal.core.catalog` loads the
causal baselines when a program asks for one by name.
"""
