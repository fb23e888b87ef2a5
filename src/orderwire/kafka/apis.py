"""The table of served APIs, by key."""

from orderwire.kafka.api import Api
from orderwire.kafka.generated.table import APIS, ApiKey

__all__ = ["APIS", "API_BY_KEY", "Api", "ApiKey"]

API_BY_KEY: dict[int, Api] = {api.key: api for api in APIS}
"""Every supported API; a request with another key closes its connection."""
