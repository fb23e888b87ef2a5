"""A connection's system variables. Of these, only the time zone changes the values of a query."""

from collections.abc import Callable

from mysql_mimic.variables import SYSTEM_VARIABLES, GlobalVariables, SessionVariables

from orderwire.pipeline.queries.names import checked_time_zone
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.limits import IDLE_S, STATEMENT_BYTES_MAX


def _time_zone(name: object) -> str:
    return "UTC" if str(name).upper() == "SYSTEM" else checked_time_zone(str(name))


def _character_set(name: object) -> str:
    if str(name).lower() not in ("utf8", "utf8mb3", "utf8mb4", "binary"):
        raise SqlError(f"the character set {name} is not supported; use utf8mb4")
    return "utf8mb4"


def _count(value: object) -> int:
    if not isinstance(value, int):
        raise SqlError(f"expected a whole number, not {value!r}")
    return value


def _fixed(name: str, default: object) -> tuple[Callable[[object], object], object, bool]:
    """Describe a variable whose other values would change MySQL's answers."""

    def checked(value: object) -> object:
        if str(value).lower() != str(default).lower():
            raise SqlError(f"{name} is always {default} in the SQL service, and cannot be {value}")
        return default

    return checked, default, True


def _sql_mode(value: object) -> str:
    modes = [each for each in dict.fromkeys(str(value).upper().split(",")) if each]
    if other := [each for each in modes if each not in _HARMLESS_MODES]:
        raise SqlError(f"the sql_mode {other[0]} is not supported; use MySQL's default")
    if "TRADITIONAL" not in modes and not set(_DATE_MODES) <= set(modes):
        raise SqlError(f"the sql_mode must keep {' and '.join(_DATE_MODES)}, which {value!r} lacks")
    return ",".join(modes)


def _text_character_set(name: object) -> str:
    if str(name).lower() == "binary":
        raise SqlError("the character set binary is not supported; use utf8mb4")
    return _character_set(name)


_DATE_MODES = ("NO_ZERO_IN_DATE", "NO_ZERO_DATE")
_DEFAULT_MODES = (
    *("ONLY_FULL_GROUP_BY", "STRICT_TRANS_TABLES", *_DATE_MODES),
    *("ERROR_FOR_DIVISION_BY_ZERO", "NO_ENGINE_SUBSTITUTION"),
)
_HARMLESS_MODES = (
    *_DEFAULT_MODES,
    *("NO_AUTO_VALUE_ON_ZERO", "NO_DIR_IN_CREATE", "STRICT_ALL_TABLES", "TRADITIONAL"),
)
_FIXED = {
    **dict.fromkeys(("collation_connection", "collation_database"), "utf8mb4_bin"),
    "collation_server": "utf8mb4_bin",
    "default_week_format": 0,
    "div_precision_increment": 4,
    "group_concat_max_len": 1_024,
    "lc_time_names": "en_US",
}
_SCHEMA = SYSTEM_VARIABLES | {
    "character_set_client": (_character_set, "utf8mb4", True),
    "character_set_results": (_character_set, "utf8mb4", True),
    "license": (str, "Apache-2.0", False),
    "max_allowed_packet": (int, STATEMENT_BYTES_MAX, False),
    "max_execution_time": (_count, 0, True),
    "net_read_timeout": (int, IDLE_S, True),
    "session_track_schema": (bool, False, True),
    "session_track_system_variables": (str, "", True),
    "sql_select_limit": (_count, None, True),
    "time_zone": (_time_zone, "UTC", True),
    "tx_isolation": SYSTEM_VARIABLES["transaction_isolation"],
    "version_comment": (str, "Orderwire", False),
    "wait_timeout": (int, IDLE_S, True),
    **{name: _fixed(name, default) for name, default in _FIXED.items()},
    "character_set_connection": (_text_character_set, "utf8mb4", True),
    "sql_mode": (_sql_mode, ",".join(_DEFAULT_MODES), True),
}


def new_variables() -> SessionVariables:
    """Return the variables of a new connection. Setting any other is an error."""
    return SessionVariables(GlobalVariables(_SCHEMA))
