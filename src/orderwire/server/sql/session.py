"""The statements of one connection. Those about the connection and the catalog need no worker."""

import asyncio
import fnmatch
import glob
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeVar

import pyarrow as pa
import sqlglot
from msgspec.structs import replace
from mysql_mimic import Session
from mysql_mimic.session import Query as Intercepted
from sqlglot import exp
from sqlglot.errors import SqlglotError

from orderwire.pipeline.queries.names import DATABASE, VirtualTables
from orderwire.server.sql import catalog, catalog_queries, dialect
from orderwire.server.sql.dialect import Token
from orderwire.server.sql.engine import SqlEngine
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.jobs import Query
from orderwire.server.sql.limits import PARSED_CHARACTERS_MAX, Limits
from orderwire.server.sql.text_rows import TextRows
from orderwire.server.sql.variables import new_variables

_TRANSACTION = re.compile(r"(begin|commit|rollback)( work)?|start transaction[ a-z,]*")
_LIMIT_MAX = 2**31 - 1
_Statement = TypeVar("_Statement", exp.Set, exp.Show)


class SqlSession(Session):  # type: ignore[misc]
    """Executes the statements of one connection. It uses the base class only to handle SET."""

    def __init__(self, engine: SqlEngine, number: int, kill: Callable[[int, bool], None]) -> None:
        """Start with the default variables.

        `kill` takes a connection's number, and whether to end only its query.
        """
        super().__init__(new_variables())
        self._engine = engine
        self._number = number
        self._kill = kill

    async def reset(self) -> None:
        """Restore the variables, as a connection pool requests."""
        self.variables = new_variables()

    async def use(self, database: str) -> None:
        """Handle USE. Raises SqlError for any database but the lake."""
        catalog.check_database(database)

    async def execute(self, text: str) -> TextRows | None:
        """Return a statement's rows, if it has any. Raises OrderwireError, MysqlError."""
        is_short = len(text) <= PARSED_CHARACTERS_MAX
        tokens = _tokens(text) if is_short else await asyncio.to_thread(_tokens, text)
        words = [each.word for each in tokens]
        if not words or _TRANSACTION.fullmatch(" ".join(words)):
            return None
        match words:
            case ["set", "time", "zone", _]:
                self.variables.set("time_zone", tokens[3].value or tokens[3].text)
            case ["set", *_]:
                await self._set(tokens)
            case ["use", name]:
                await self.use(name.strip("`"))
            case ["kill", number] | ["kill", "query" | "connection", number]:
                if not re.fullmatch("[0-9]{1,10}", number):
                    raise SqlError(f"KILL needs a result of CONNECTION_ID(), not {number}")
                self._kill(int(number), words[1] == "query")
            case ["show", *_]:
                return await self._show_statement(tokens)
            case ["describe" | "desc", _, *rest] if set(rest[::2]) <= {"."}:
                table = "".join(each.text.strip("`") for each in tokens[1:])
                return _rows(await self._shown("COLUMNS", table))
            case _:
                virtual = catalog.information_schema(self._engine.lake)
                return self._constants(tokens) or await self._run(tokens, virtual)
        return None

    def _variable(self, reference: str) -> object:
        scope, _, name = reference.removeprefix("@@").lower().rpartition(".")
        variables = self.variables.global_variables if scope == "global" else self.variables
        value = variables.get_variable(name)
        return int(value) if isinstance(value, bool) else value

    def _functions(self) -> dict[str, object]:
        return {
            **dict.fromkeys(("database", "schema"), DATABASE),
            **dict.fromkeys(("user", "current_user", "session_user"), self.username),
            "connection_id": self._number,
            "version": self.variables["version"],
        }

    def _constants(self, tokens: Sequence[Token]) -> TextRows | None:
        """Answer `SELECT 1` or `SELECT @@version`, so that clients connect to a busy service."""
        if tokens[0].word != "select":
            return None
        has_limit = [each.word for each in tokens[-2:]] == ["limit", "1"]
        functions = self._functions()
        columns = []
        row = []
        for item in dialect.items(tokens[1:-2] if has_limit else tokens[1:]):
            name = dialect.joined(item).strip()
            if len(item) > 2 and item[-2].word == "as" and item[-1].text.isidentifier():
                name = item[-1].text
                item = item[:-2]
            match [each.word for each in item]:
                case ["1"]:
                    value: object = 1
                case [reference] if reference.startswith("@@"):
                    value = self._variable(reference)
                case [function, "(", ")"] if function in functions:
                    value = functions[function]
                case _:
                    return None
            columns.append((name, "bigint" if isinstance(value, int) else "string"))
            row.append(value)
        return TextRows.of(columns, [row]) if row else None

    async def _run(self, tokens: Sequence[Token], virtual: VirtualTables) -> TextRows:
        if any("information_schema" in each.word for each in tokens):
            tokens = await asyncio.to_thread(catalog_queries.rewritten, tokens)
        first_rows = self.variables["sql_select_limit"]
        if first_rows is not None and (first_rows > _LIMIT_MAX or _has_limit(tokens)):
            first_rows = None
        zone, limits = self.variables["time_zone"], self._limits()
        query = Query(tokens, self._variable, self._functions(), zone, virtual, limits, first_rows)
        return await self._engine.run(query)

    async def _shown(self, kind: str, table: str, *, full: bool = False) -> pa.Table:
        return await self._engine.from_catalog(
            lambda lake: catalog.shown(lake, kind, table, full=full), self._limits()
        )

    def _limits(self) -> Limits:
        limits = self._engine.limits
        if 0 < (milliseconds := self.variables["max_execution_time"]) < limits.seconds * 1_000:
            return replace(limits, seconds=milliseconds / 1_000)
        return limits

    async def _set(self, tokens: Sequence[Token]) -> None:
        statement = _parsed(tokens, exp.Set)
        try:
            intercepted = Intercepted(
                statement, sql="", attrs={}, _middlewares=[], _query=self.query
            )
            await self._set_middleware(intercepted)
        except (LookupError, ValueError, ArithmeticError, AttributeError) as error:
            raise SqlError(f"SET cannot use this value: {error}") from None

    def _set_variable(self, setitem: exp.SetItem) -> None:
        value = setitem.this.right
        if setitem.this.left.name.lower() == "sql_mode" and value.sql().upper() != "DEFAULT":
            value.replace(exp.Literal.string(self._text(value)))
        super()._set_variable(setitem)

    def _text(self, value: exp.Expression) -> str:
        """Evaluate an expression with which drivers add modes for writing."""
        match value:
            case exp.Concat():
                return "".join(map(self._text, value.expressions))
            case exp.SessionParameter():
                return str(self._variable(value.sql("mysql")))
            case exp.Literal() | exp.Column() | exp.Var():
                return value.name
        raise SqlError(f"SET cannot evaluate {value.sql('mysql')[:80]}; give a list of modes")

    def _set_names(self, item: exp.SetItem) -> None:
        """Drivers name a collation when they connect. The service keeps `utf8mb4_bin`."""
        item.set("collate", exp.var(self.variables["collation_connection"]))
        super()._set_names(item)

    async def _show_statement(self, tokens: Sequence[Token]) -> TextRows:
        where = next((at for at, each in enumerate(tokens) if each.word == "where"), len(tokens))
        show = _parsed(tokens[:where], exp.Show)
        kind = show.name.upper()
        table = show.text("target")
        database = show.text("db")
        if table and database and database.lower() != DATABASE:
            table = f"{database}.{table}"  # such as imu.data
            database = ""
        catalog.check_database(database)
        if kind == "VARIABLES":
            names = sorted(self.variables)
            values = ["" if (v := self._variable(name)) is None else str(v) for name in names]
            listed = pa.table({"Variable_name": names, "Value": values})
        else:
            listed = await self._shown(kind, table, full=bool(show.args.get("full")))
        if condition := tokens[where:]:
            select = dialect.tokens("SELECT * FROM information_schema.shown")
            virtual = {"information_schema.shown": lambda: listed}
            return await self._run([*select, *condition], virtual)
        return _rows(listed, show.text("like") or "%")


def _tokens(text: str) -> list[Token]:
    return dialect.tokens(dialect.uncommented(text))


def _has_limit(tokens: Sequence[Token]) -> bool:
    """Whether a query ends with a LIMIT, which takes precedence over `sql_select_limit`."""
    return any(each.word == "limit" for each in tokens[-4:]) and tokens[-1].text.isdigit()


def _parsed(tokens: Sequence[Token], kind: type[_Statement]) -> _Statement:
    text = dialect.joined(tokens)
    if len(text) <= PARSED_CHARACTERS_MAX:
        with suppress(SqlglotError, RecursionError):
            first, *others = sqlglot.parse(text, "mysql")
            if isinstance(first, kind) and not others:
                return first
    raise SqlError(f"the SQL service does not support the statement {text.strip()[:80]!r}")


def _rows(listed: pa.Table, like: str = "%") -> TextRows:
    """Return the rows whose first value matches. Unlike `re`, fnmatch never backtracks for long."""
    wildcards = {"%": "*", "_": "?"}
    parts = re.findall(r"(?s)\\?.", like.lower())
    pattern = "".join(wildcards.get(each) or glob.escape(each[-1]) for each in parts)
    rows = zip(*(column.to_pylist() for column in listed.columns), strict=True)
    columns = [(f.name, "bigint" if f.type == pa.int64() else "string") for f in listed.schema]
    matches = re.compile(fnmatch.translate(pattern)).match
    return TextRows.of(columns, (row for row in rows if matches(row[0].lower())))
