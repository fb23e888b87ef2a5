"""Released constants that no longer have an effect."""

FIRST_TURN_S = 0.25
TASKS_PER_CORE = 4
CELLS_MAX = 500_000_000
RECORD_BYTES_MAX = 1_048_576
