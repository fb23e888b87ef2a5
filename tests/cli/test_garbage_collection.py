"""The command spares its imports from garbage collection, but only in a process of its own."""

import gc
import subprocess
import sys

from orderwire.cli.main import main

PROGRAM = """
import atexit, gc
from orderwire.cli.main import main
before = gc.get_freeze_count()
atexit.register(lambda: print(gc.isenabled(), gc.get_freeze_count() > before))
main()
"""


def test_the_imports_are_frozen_and_later_garbage_is_collected():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, "topic", "--help"], text=True)
    assert output.splitlines()[-1] == "True True"


def test_the_objects_of_a_calling_program_are_not_frozen():
    own = []
    main(["topic", "--help"], standalone_mode=False)
    assert any(each is own for each in gc.get_objects())
