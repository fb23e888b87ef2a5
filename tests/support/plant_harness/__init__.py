"""The reference plant in the plant guide's set-up, with an open dashboard.

Its devices are in `lake_harness/reference_plant.py`.
"""
