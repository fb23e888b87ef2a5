"""Pytest plugin: explain a failed comparison by its first difference, also in CI.

If `CI` is set, pytest compares the whole operands with difflib. That takes cubic time in the number
of lines that differ slightly, which is minutes for a few thousand samples.
"""

import os
from unittest import mock

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_assertrepr_compare():
    with mock.patch.dict(os.environ):
        for name in ("CI", "BUILD_NUMBER"):
            os.environ.pop(name, None)
        return (yield)
