"""The state of recording sources and of ingests, for the Fleet page and for metrics."""
