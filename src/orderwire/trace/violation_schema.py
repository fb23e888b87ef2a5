"""The violations that an audit finds in a trace, as an Arrow table."""

import pyarrow as pa

VIOLATIONS = pa.schema(
    [
        pa.field("run_id", pa.string(), nullable=False),
        pa.field("check", pa.string(), nullable=False),
        pa.field("kind", pa.string(), nullable=False),
        pa.field("process", pa.int32(), nullable=False),
        pa.field("position", pa.int64(), nullable=False),
        pa.field("time_ns", pa.int64(), nullable=False),
        pa.field("source", pa.int32(), nullable=False),
        pa.field("number", pa.int64(), nullable=False),
        pa.field("witness_source", pa.int32(), nullable=False),
        pa.field("witness_number", pa.int64(), nullable=False),
        pa.field("witness_position", pa.int64(), nullable=False),
        pa.field("detail", pa.string(), nullable=False),
    ]
)
"""One row per violation. An unset number is −1; `detail` is a JSON object or empty."""
