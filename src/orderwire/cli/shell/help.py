"""Help that lists the everyday options first."""

import click

_SECTIONS = {
    "Ordering": ("order", "lifetime", "domain", "group", "relay"),
    "Connecting": ("me", "address", "mdns", "brokers", "client", "tls", "insecure"),
    "Tracing": ("trace", "run", "inputs"),
    "Other discovery methods": (
        *("bootstrap", "seed", "member", "discovery", "listen", "advertise", "data", "interest"),
        *("zookeeper", "gateway", "backbone"),
    ),
}
"""The first words of each section's options."""


class SectionedCommand(click.Command):
    """Lists a command's own options, then the shared ones by subject."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write one section per subject."""
        rows: dict[str, list[tuple[str, str]]] = {}
        for parameter in self.get_params(ctx):
            if isinstance(parameter, click.Option) and (row := parameter.get_help_record(ctx)):
                word = parameter.opts[0].lstrip("-").partition("-")[0]
                shared = any(word in words for words in _SECTIONS.values())
                rows.setdefault(word if shared else "", []).append(row)
        for title, words in {"Options": ("",), **_SECTIONS}.items():
            if section := [row for word in words for row in rows.get(word, ())]:
                with formatter.section(title):
                    formatter.write_dl(section)
