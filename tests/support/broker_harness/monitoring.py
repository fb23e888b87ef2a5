"""Probe and scrape a server's --http endpoint."""

from contextlib import closing
from http.client import HTTPConnection, IncompleteRead

from polling import DEADLINE_S, Poller
from prometheus_client.parser import text_string_to_metric_families

from orderwire_lab.chaos.ports import free_address as free_address


def get(address, path, **headers):
    """Return the status and body; status 0 if nothing listens, or the server ends meanwhile."""
    try:
        with closing(HTTPConnection(address, timeout=DEADLINE_S)) as connection:
            connection.request("GET", path, headers=headers)
            with connection.getresponse() as response:
                return response.status, response.read().decode()
    except (OSError, IncompleteRead):
        return 0, ""


class Scrape:
    def __init__(self, address):
        status, text = get(address, "/metrics")
        assert status == 200, text
        self.families = list(text_string_to_metric_families(text))
        assert len({family.name for family in self.families}) == len(self.families)

    def values(self, metric, /, **labels):
        return [
            sample.value
            for family in self.families
            for sample in family.samples
            if sample.name == f"orderwire_{metric}" and labels.items() <= sample.labels.items()
        ]

    def __call__(self, metric, /, **labels):
        """Sum the series of a metric that have these labels; None if there are none."""
        values = self.values(metric, **labels)
        return sum(values) if values else None


until = Poller(interval_s=0.05).blocking
