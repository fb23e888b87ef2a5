"""Which bridges consider a record to be from their own DDS domain."""

import pytest

from orderwire.recorder.dds import origins
from orderwire.recorder.dds.origins import Origins

ROBOT = {"names": ["02:01", "ubuntu"], "namespace": 1, "domain": 0, "name": None, "position": "a"}


@pytest.mark.parametrize(
    ("logger", "sender", "same"),
    [
        ({}, {"position": "renamed"}, True),
        ({}, {"names": ["02:00", "02:01", "renamed"], "position": "b"}, True),
        ({}, {"names": ["container"], "namespace": 2}, True),
        ({}, {"name": "added", "position": "b"}, True),
        ({"name": "r1"}, {"name": "r1", "names": ["other"], "position": "b"}, True),
        ({}, {"names": ["02:02", "ubuntu"], "position": "b"}, False),
        ({}, {"namespace": 2, "position": "b"}, False),
        ({}, {"domain": 1}, False),
        ({"name": "r1"}, {"name": "r2"}, False),
    ],
)
def test_a_domain_is_recognised_by_any_of_its_names(monkeypatch, logger, sender, same):
    def create(names, namespace, domain, name, position):
        monkeypatch.setattr(origins, "_host_names", lambda: names)
        monkeypatch.setattr(origins, "_network_namespace", lambda: namespace)
        return Origins(domain, name, (position, "**"))

    written, known = create(**ROBOT | logger).written, create(**ROBOT | sender)
    assert any(each in known for each in written) == same
    known.learn(written)
    assert all(each in known for each in written)
