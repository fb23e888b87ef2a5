"""Total-order multicast to subsets of a group: the ST protocol and its baselines."""
