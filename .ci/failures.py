"""Print each failed test of a JUnit report, with the place and the start of its error."""

import sys
from xml.etree import ElementTree

MESSAGE_CHARACTERS = 300

for case in ElementTree.parse(sys.argv[1]).iter("testcase"):
    for problem in [*case.findall("failure"), *case.findall("error")]:
        place = (problem.text or "").strip().rpartition("\n")[2]
        message = " ".join(problem.get("message", "").split())[:MESSAGE_CHARACTERS]
        sys.stdout.write(f"{case.get('classname')}::{case.get('name')}\n  {place}\n  {message}\n")
