"""`pytest --uvloop` selects the event loop of the tests and of the programs that they start."""

import subprocess
import sys

PROGRAM = """
import asyncio

async def main():
    print(type(asyncio.get_running_loop()).__module__.partition(".")[0])

asyncio.run(main())
"""


def test_tests_and_their_programs_run_on_the_selected_loop(pytestconfig, capfd):
    selected = "uvloop" if pytestconfig.getoption("uvloop") else "asyncio"
    exec(PROGRAM, {})
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
    assert capfd.readouterr().out.split() == [selected, selected]
