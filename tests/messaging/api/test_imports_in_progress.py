"""Participants work while another thread of the application is importing a library."""

import pytest
from process_harness.programs import run_program

pytestmark = pytest.mark.network

LIBRARIES = ("gevent.monkey", "multiprocessing", "numpy", "pydantic.main", "uvloop")


def test_participants_ignore_modules_whose_import_has_only_begun():
    run_program(f"""
import dataclasses, datetime, types, typing

@dataclasses.dataclass
class Reading:
    day: datetime.date
    detail: typing.Any = None

# This is the state of a module before its first statement has run.
sys.modules.update({{name: types.ModuleType(name) for name in {LIBRARIES}}})
with Participant("cy", domain=DOMAIN) as cy:
    writer, reader = connect(cy, ben, Topic("t", Fifo(), type=Reading))
    writer.write(Reading("2026-01-02"))
    assert reader.read().data == Reading(datetime.date(2026, 1, 2))
    try:
        writer.write(Reading("2026-01-02", object()))
    except orderwire.OrderwireError as error:
        assert "JSON cannot hold a field of type object" in str(error), error
    else:
        raise AssertionError("the value was not refused")
""")
