"""Help that lists a command's own options first, and the others in titled sections."""

from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from typing import Any

import click

OWN = "Options"
"""Title of the first section."""
_SHARED = {
    "Persistence": "--partitions --log-mode --record-mib --spool* --no-spool",
    "Ordering": "--order --lifetime-ms --domain --group --relay",
    "Connection": "--address --brokers --me --mdns --discovery-domain",
    "Security": "--tls-* --https-* --client-config --sasl --users --authorize --super-user "
    "--allow-without-acl --insecure --internal-cert --internal-key --internal-ca "
    "--zookeeper-cert --zookeeper-key --zookeeper-ca --zookeeper-user",
    "Spark": "--master --memory-mib",
    "Monitoring and tracing": "--log-level --http --trace --run --inputs",
    "Expert: discovery": "--bootstrap --seed --zookeeper --member --listen --discovery-listen "
    "--advertise --data-port --interest-only",
    "Expert: gateways": "--gateway*",
}
"""The sections of the flags that several commands have, in the order of the help."""


class SectionedCommand(click.Command):
    """Lists the command's own options, then the shared ones, and expert options last.

    `sections` maps titles to space-separated flags, in which `*` matches any text. It adds sections
    and overrides the shared ones: `{OWN: "--seed"}` is for a command whose --seed is a random seed.
    An option that no section names is the command's own. Options appear in the order in which they
    are declared in the first section, and in the order of the flags in the others.
    """

    def __init__(
        self,
        name: str | None,
        context_settings: dict[str, Any] | None = None,
        callback: Callable[..., Any] | None = None,
        params: list[click.Parameter] | None = None,
        help: str | None = None,
        epilog: str | None = None,
        short_help: str | None = None,
        options_metavar: str | None = "[OPTIONS]",
        add_help_option: bool = True,
        no_args_is_help: bool = False,
        hidden: bool = False,
        deprecated: bool | str = False,
        *,
        sections: Mapping[str, str] | None = None,
    ) -> None:
        """The other parameters are those of `click.Command`."""
        super().__init__(
            name,
            context_settings,
            callback,
            params,
            help,
            epilog,
            short_help,
            options_metavar,
            add_help_option,
            no_args_is_help,
            hidden,
            deprecated,
        )
        self._sections = sections or {}

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write each section that has a visible option."""
        sections = self._options_by_title(ctx)
        for title in sorted(sections, key=lambda title: title.startswith("Expert")):
            rows = [row for option in sections[title] if (row := option.get_help_record(ctx))]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def _options_by_title(self, context: click.Context) -> dict[str, list[click.Option]]:
        options = [each for each in self.get_params(context) if isinstance(each, click.Option)]
        title_of: dict[click.Option, str] = {}
        for title, flags in (*self._sections.items(), *_SHARED.items()):
            for flag in flags.split():
                for option in options:
                    if any(fnmatchcase(name, flag) for name in option.opts):
                        title_of.setdefault(option, title)
        sections = {OWN: [each for each in options if title_of.get(each, OWN) == OWN]}
        added = [title for title in self._sections if title not in (OWN, *_SHARED)]
        for title in (*added, *_SHARED):
            sections[title] = [each for each in title_of if title_of[each] == title]
        return sections
