"""The reference lists the topic settings."""

from pathlib import Path

from orderwire.broker.metadata.topic_config import TOPIC_KEYS

DOCS = Path(__file__).parents[3] / "docs"


def test_every_setting_is_in_the_documentation_with_its_default() -> None:
    page = (DOCS / "reference" / "settings.md").read_text("utf-8")
    rows = [line.split("|") for line in page.splitlines() if line.startswith("| `")]
    documented = {row[1].strip(" `"): row[2].strip(" `") for row in rows}
    assert {key.name: key.default for key in TOPIC_KEYS.values()}.items() <= documented.items()
