"""The end of a child's log, as error messages quote it."""

from orderwire.net.child_process import LOG_TAIL_BYTES, log_tail


def test_a_long_log_is_quoted_from_the_start_of_a_line(tmp_path):
    lines = [f"line {number} of the log" for number in range(1_000)]
    (log := tmp_path / "log").write_text("\n".join(lines) + "\n")
    quoted = log_tail(log).splitlines()
    assert 1 < len(quoted) < len(lines)
    assert quoted == lines[-len(quoted) :]


def test_one_long_line_and_the_first_line_of_a_launch_are_quoted(tmp_path):
    (log := tmp_path / "log").write_text("x" * 2 * LOG_TAIL_BYTES + "\n")
    assert log_tail(log) == "x" * (LOG_TAIL_BYTES - 1)
    log.write_text("earlier\nfirst\nsecond\n")
    assert log_tail(log, start=len("earlier\n")) == "first\nsecond"
