"""Random expressions over the table `typed`, and the statements that use them.

A form has a letter in braces for each argument, which names the usual kind of that argument. Some
arguments are instead of any kind, so that MySQL's implicit conversions occur too.
"""

import re
from typing import NamedTuple

from mysql_harness.server import ZONES
from mysql_harness.tables import FIRST_EXTREME

SESSION_ZONES = (*ZONES, "-03:30", "+14:00")
_STEADY_ZONES = ("UTC", "Asia/Kolkata", "-03:30")
_OVERFLOW = "MySQL has the error (1690,"
_SLOT = re.compile(r"\{(\w)\}")
_ANY_KIND_SHARE = 0.12
_NULL_SHARE = 0.03


def _list(text):
    return [each.strip() for each in re.split(r"\n| \| ", text) if each.strip()]


def _calls(names, *arguments):
    return [f"{name}({each})" for name in names.split() for each in arguments]


def _operators(symbols, *kinds):
    return [f"({{{a}}} {each} {{{b}}})" for each in symbols.split() for a, b in kinds]


_LEAVES = {  # the columns and the literals of each kind
    "i": (
        "tiny small medium big flag id",
        "0 | 1 | 2 | -1 | 3 | -7 | 10 | 60 | 9223372036854775807",
    ),
    "k": ("tiny", "0 | 1 | 2 | 3 | 5 | -1 | -2 | 40"),
    "e": ("price exact", "0.0 | 0.5 | -2.5 | 1.005 | 7.0 | 0.000001 | 1792888200.9999995"),
    "f": ("wide single", "0e0 | 0.5e0 | -2.5e0 | 1e-7 | 3.6e3 | 1e18 | 1e308"),
    "t": (
        "word numeral",
        r"""'' | ' ' | 'a' | 'abc' | 'abc ' | 'B' | 'ö' | '/' | ','
        '12' | '1.5x' | '%' | '🤖' | '\\' """,
    ),
    "b": ("flag", "TRUE | FALSE"),
    "d": (
        "at at wall day stamp",
        """DATE '2024-02-29' | TIMESTAMP '2026-10-25 02:30:00' | TIMESTAMP '2026-03-29 02:30:00.25'
        '2026-01-31' | '2026-10-25 02:59:59.9999995' | '2026-03-08T02:30:00' | NOW() | CURDATE()
        '20261025023000' | DATE_FORMAT(NOW(), '%Y-%m-25') | DATE_FORMAT(wall, '%Y%m%d%H%i%s')""",
    ),
    "c": ("", "TIME '12:30:45' | TIME '-25:00:00.5' | '08:15:00' | '2:30' | TIME(wall)"),
    "j": (
        "pose items labels",
        """'{"a": [1, 2.50, {"b": null}], "x": "1"}' | '[]' | '"a"' | '{'""",
    ),
    "y": ("raw", "x'616263' | x'00ff'"),
}
_READ_FORMATS = _list(
    """'%Y-%m-%d' | '%Y-%m-%d %H:%i:%s' | '%Y-%m-%d %H:%i:%s.%f' | '%Y-%m-%d %H' | '%d.%m.%Y'
    '%Y-%m-%dT%T' | '%Y%m%d' | '%e %M %Y' | '%X%V %W' | '%x%v %W' | '%c/%e/%Y %k:%i' | '%d %b %y'"""
)
_CHOICES = {  # arguments that are always literals or keywords
    "U": _list("MICROSECOND | SECOND | MINUTE | HOUR | DAY | WEEK | MONTH | QUARTER | YEAR"),
    "V": _list(
        "YEAR_MONTH | DAY_HOUR | DAY_SECOND | HOUR_MINUTE | MINUTE_SECOND | DAY_MICROSECOND"
    ),
    "M": list("01234567"),
    "S": list("0136"),
    "K": _list("0 | 1 | 2 | 6 | -1 | -2 | 20"),
    "Z": [f"'{each}'" for each in (*SESSION_ZONES, "+00:00", "Nowhere")] + ["@@time_zone"],
    "F": [
        *(f"'%{each}'" for each in "abcDdefHhIijklMmprSsTUuVvWwXxYy%q"),
        *("'%Y-%m-%d %H:%i:%s.%f'", "'%d.%m.%y at %l %p'", "'%x-W%v %X%V'", "''", "'100%'"),
    ],
    "T": _list("'%H:%i' | '%k h {%S}' | '%T.%f' | '%i:%s%' | '%h'"),
    "G": _READ_FORMATS
    + _list("'%b %e, %y %h:%i %p' | '%H:%i:%s' | '%Y %j' | '%Y-%m' | '%x %v %a' | '%D %M %Y %r'"),
    "L": _list(
        r"'a%' | '%b%' | '_b_' | 'abc' | '%' | '' | '%\%%' | '%\_%' | '_' | '%\\\\%' | 'Gr__e'"
    ),
    "R": _list(
        r"""'a' | '^a' | 'c$' | '^$' | '[a-c]+' | '[[:digit:]]+' | '\\d' | '\\w+' | '\\s'
        '^.$' | 'b*' | '[[:alpha:]]+' | '[[:upper:]]' | '(a|ab)(c|bc)?' | '\\bb' | '(?i)abc'
        'a.*?c' | '[^a]{2,}'
        'e$' | 'k$' | 'e.b' | '(a)\\1' | 'a(?=b)' | '(' | '' | '\\.' | '[[:space:],]' | '\\W'"""
    ),
    "P": _list(
        """'$' | '$.x' | '$.name' | '$.ok' | '$.n' | '$[0]' | '$[1]' | '$.a' | '$."a b"'
        '$.a[2].b' | '$[last]' | '$.*' | '$[*]' | '$.none' | 'x' | '$[0].x'"""
    ),
}
_SAME = ("ii", "nn", "tt", "dd", "cc", "aa")
FORMS = {
    "i": [
        *_operators("+ - * % DIV", "ii"),
        *_operators("& | ^ << >>", "ik"),
        *_list("({n} DIV {n}) | (-{i}) | (~{i}) | CAST({a} AS SIGNED) | CAST({a} AS UNSIGNED)"),
        *_list("CONVERT({n}, SIGNED INTEGER) | POSITION({t} IN {t}) | EXTRACT({U} FROM {d})"),
        *_list("EXTRACT({V} FROM {d}) | TIMESTAMPDIFF({U}, {d}, {d}) | DATEDIFF({d}, {d})"),
        *_list("SIGN({n}) | ROUND({i}, {K}) | TRUNCATE({i}, {K}) | LOCATE({t}, {t}, {k})"),
        *_list("FIELD({t}, {t}, {t}) | TIME_TO_SEC({c})"),
        *_calls("ABS FLOOR CEIL", "{i}"),
        *_calls("LENGTH OCTET_LENGTH CHAR_LENGTH CHARACTER_LENGTH", "{t}"),
        *_calls("LOCATE INSTR STRCMP FIND_IN_SET", "{t}, {t}"),
        *_calls("YEAR QUARTER MONTH DAY DAYOFMONTH DAYOFWEEK DAYOFYEAR WEEKDAY WEEKOFYEAR", "{d}"),
        *_calls("TO_DAYS", "{d}"),
        *_calls("HOUR MINUTE SECOND MICROSECOND", "{d}", "{c}"),
        *_calls("WEEK YEARWEEK", "{d}", "{d}, {M}"),
        *_calls("JSON_LENGTH", "{j}", "{j}, {P}"),
    ],
    "k": ["({i} % 5)", "CHAR_LENGTH({t})"],
    "e": [
        *_operators("+ - * / %", "ee", "ei"),
        *_list("({i} / {i}) | (-{e}) | UNIX_TIMESTAMP({d}) | MOD({e}, {i}) | ({e} MOD {e})"),
        *_list(
            "CAST({a} AS DECIMAL(12, {S})) | CAST({n} AS DECIMAL) | CAST({n} AS DECIMAL(38, 18))"
        ),
        *_calls("ABS FLOOR CEIL CEILING ROUND", "{e}"),
        *_calls("ROUND TRUNCATE", "{e}, {K}", "{e}, {k}"),
    ],
    "f": [
        *_operators("+ - * / %", "fn", "nf"),
        *_list("(-{f}) | (+{f}) | CAST({a} AS DOUBLE)"),
        *_calls("ABS FLOOR CEIL ROUND", "{f}"),
        *_calls("SQRT DEGREES RADIANS", "{n}"),
        *_calls("ROUND TRUNCATE", "{f}, {K}", "{f}, {k}"),
    ],
    "t": [
        *_calls("UPPER UCASE LOWER LCASE TRIM LTRIM RTRIM REVERSE HEX", "{t}"),
        *_calls("LEFT RIGHT SUBSTRING SUBSTR REPEAT", "{t}, {k}"),
        *_calls("SUBSTRING MID", "{t}, {k}, {k}"),
        *_calls("SUBSTRING", "{t} FROM {k} FOR {k}"),
        *_calls("LPAD RPAD", "{t}, {k}, {t}"),
        *_calls("CONCAT", "{t}, {t}", "{a}", "{a}, {t}, {a}"),
        *_calls("TRIM", "{t} FROM {t}", "LEADING {t} FROM {t}", "TRAILING {t} FROM {t}"),
        *_calls("TRIM", "BOTH {t} FROM {t}", "LEADING FROM {t}"),
        *_calls("CAST", "{a} AS CHAR", "{a} AS CHAR({S})"),
        *_calls("DAYNAME MONTHNAME", "{d}"),
        *_list(
            "CONCAT_WS({t}, {a}, {a}) | REPLACE({t}, {t}, {t}) | SUBSTRING_INDEX({t}, {t}, {k})"
        ),
        *_list("SPACE({k}) | ELT({k}, {t}, {t}) | FORMAT({n}, {K})"),
        *_list("HEX({i}) | HEX({y}) | CONVERT({a} USING utf8mb4) | (word COLLATE utf8mb4_bin)"),
        *_list("DATE_FORMAT({d}, {F}) | FROM_UNIXTIME({n}, {F}) | TIME_FORMAT({c}, {T})"),
        *_list("REGEXP_SUBSTR({t}, {R}) | REGEXP_REPLACE({t}, {R}, '<$0>')"),
        *_list("JSON_UNQUOTE({j}) | (pose ->> {P})"),
    ],
    "b": [
        *_operators("= <> != < <= > >= <=>", *_SAME),
        *_operators("AND OR XOR", "bb", "aa"),
        *(f"({{{a}}} {no}BETWEEN {{{b}}} AND {{{b}}})" for a, b in _SAME for no in ("", "NOT ")),
        *(f"({{{a}}} {no}IN ({{{b}}}, {{{b}}}))" for a, b in _SAME for no in ("", "NOT ")),
        *(f"({{a}} IS {no}{each})" for each in ("NULL", "TRUE", "FALSE") for no in ("", "NOT ")),
        *_list("(NOT {a}) | (!{b}) | ISNULL({a}) | ({b} IS UNKNOWN) | JSON_VALID({t})"),
        *_list("({t} LIKE {L}) | ({t} NOT LIKE {t}) | ({t} LIKE {L} ESCAPE 'b')"),
        *_list("({t} REGEXP {R}) | ({t} NOT RLIKE {R}) | REGEXP_LIKE({t}, {R}) | ({j} = {a})"),
        *_list("({a} IN (SELECT {a} FROM typed WHERE id < 6))"),
    ],
    "d": [
        *_calls("DATE LAST_DAY TIMESTAMP", "{d}"),
        *_calls("DATE_ADD DATE_SUB ADDDATE SUBDATE", "{d}, INTERVAL {i} {U}"),
        *_calls("ADDDATE SUBDATE", "{d}, {i}"),
        *_calls("CAST", "{d} AS DATE", "{d} AS DATETIME", "{d} AS DATETIME({S})"),
        *_calls("STR_TO_DATE", "stamp, {G}", "{t}, {G}", "DATE_FORMAT({d}, {G}), {G}"),
        *(f"STR_TO_DATE(DATE_FORMAT({{d}}, {form}), {form})" for form in _READ_FORMATS),
        *_calls("NOW UTC_TIMESTAMP", "{S}"),
        *_list("({d} + INTERVAL {k} {U}) | ({d} - INTERVAL {n} {U}) | ({d} + INTERVAL '1:30' {V})"),
        *_list("TIMESTAMPADD({U}, {i}, {d}) | FROM_UNIXTIME({n}) | CONVERT_TZ({d}, {Z}, {Z})"),
        *_list("FROM_UNIXTIME(UNIX_TIMESTAMP({d})) | MAKEDATE({i}, {i})"),
    ],
    "c": _list(
        "TIME({d}) | TIMEDIFF({d}, {d}) | TIMEDIFF({c}, {c}) | SEC_TO_TIME({n}) | CAST({d} AS TIME)"
    ),
    "j": _list("JSON_EXTRACT({j}, {P}) | (items -> {P}) | (labels -> {P})"),
    "y": _list("CAST({t} AS BINARY)"),
}
_CHOOSING = [
    *_calls("COALESCE IFNULL NULLIF LEAST GREATEST", "{x}, {x}"),
    *_calls("COALESCE LEAST GREATEST", "{x}, {x}, {x}"),
    *_list("IF({b}, {x}, {x}) | CASE WHEN {b} THEN {x} END | CASE {a} WHEN {a} THEN {x} END"),
    "CASE WHEN {b} THEN {x} WHEN {a} THEN {x} ELSE {x} END",
    "CASE {t} WHEN {t} THEN {x} WHEN {t} THEN {x} ELSE {x} END",
]
"""Forms of every kind."""
OUTERMOST = [
    *_calls("EXP LN LOG LOG2 LOG10 SIN COS TAN ASIN ACOS ATAN", "{n}"),
    *_calls("POW POWER LOG ATAN ATAN2", "{n}, {n}"),
]
"""Their last digit may differ, which a further function could make a large difference."""
_AGGREGATES = [
    *_calls("COUNT MIN MAX", "{}"),
    *_calls("COUNT", "DISTINCT {}"),
    "GROUP_CONCAT({} ORDER BY id)",
]
_SUMS = _calls("SUM AVG STD STDDEV STDDEV_POP STDDEV_SAMP VARIANCE VAR_POP VAR_SAMP", "{}")
_USES = [
    "SELECT id FROM typed WHERE {0} AND {rows}",
    "SELECT id FROM typed WHERE {rows} ORDER BY {0}, id",
    "SELECT min(id), count(*) FROM typed WHERE {rows} GROUP BY {0}",
    "SELECT min(id), {0} AS v FROM typed WHERE {rows} GROUP BY v HAVING v IS NOT NULL",
    "SELECT id, RANK() OVER (ORDER BY {0}) AS v FROM typed WHERE {rows}",
    "SELECT id, count(*) OVER (PARTITION BY {0}) AS v FROM typed WHERE {rows}",
    "SELECT id, CONCAT(v) AS w FROM (SELECT id, {0} AS v FROM typed WHERE {rows}) AS t",
    "SELECT id, LAG({0}) OVER (ORDER BY id) AS v FROM typed WHERE {rows}",
    "SELECT id, {0} AS v FROM typed WHERE {rows} UNION ALL SELECT -id, {1} FROM typed WHERE {rows}",
]


class Expression(NamedTuple):
    text: str
    form: str = ""
    arguments: tuple["Expression", ...] = ()


def forms_of(kind):
    return [*FORMS[kind], *(each.replace("{x}", f"{{{kind}}}") for each in _CHOOSING)]


ALL_FORMS = [*dict.fromkeys(form for kind in FORMS for form in forms_of(kind))]
WITHOUT_VALUES = {
    "(~{i})",
    *_calls("LEAST GREATEST NULLIF", "{j}, {j}", "{j}, {j}, {j}"),
    *_calls("STR_TO_DATE", "stamp, {G}", "{t}, {G}", "DATE_FORMAT({d}, {G}), {G}"),
}
"""These forms are refused, or their arguments rarely fit."""


def filled(rng, form, depth):
    """Return the form with random arguments, which nest at most `depth` further forms."""
    arguments = []

    def argument(slot):
        if slot[1] in _CHOICES:
            return rng.choice(_CHOICES[slot[1]])
        kind = "a" if rng.random() < _ANY_KIND_SHARE else slot[1]
        arguments.append(expression(rng, kind, rng.randint(0, depth)))
        return arguments[-1].text

    return Expression(_SLOT.sub(argument, form), form, tuple(arguments))


def expression(rng, kind, depth):
    """Return an expression of a kind. `n` is any number, and `a` anything."""
    kind = rng.choice({"a": "iiieefffttttbddddcjy", "n": "ief"}.get(kind, kind))
    if depth:
        return filled(rng, rng.choice(forms_of(kind)), depth - 1)
    if rng.random() < _NULL_SHARE:
        return Expression("NULL")
    columns, literals = _LEAVES[kind]
    return Expression(
        rng.choice(columns.split() if columns and rng.random() < 0.65 else _list(literals))
    )


def selecting(chosen):
    """Return a statement with the place `{rows}` for a condition."""
    return f"SELECT id, {chosen.text} AS v FROM typed WHERE {{rows}}"


def using(rng, chosen):
    """Like `selecting`, but use the expression in another clause, or aggregate it."""
    if rng.random() < 0.6:
        other = expression(rng, "a", 0)
        return rng.choice(_USES).format(chosen.text, other.text, rows="{rows}")
    aggregate = rng.choice([*_AGGREGATES, *_SUMS]).format(chosen.text)
    return f"SELECT flag, {aggregate} AS v FROM typed WHERE {{rows}} GROUP BY flag"


def compare(servers, rng, chosen, statement):
    """Return a statement with its zone, and its outcome. If it is wrong, they are the simplest."""
    # Two instants in a repeated hour are distinct, whereas MySQL compares their local times.
    has_instants = re.search(r"\bat\b", statement) and statement != selecting(chosen)
    zone = rng.choice(_STEADY_ZONES if has_instants else SESSION_ZONES)
    # One value can cause an error, so then try fewer rows.
    for rows in ("id >= 0", f"id < {FIRST_EXTREME}", f"id % 12 = {rng.randrange(12)}"):
        text = statement.replace("{rows}", rows)
        found = servers.compare(text, zone)
        for part in _parts(chosen) if found.kind == "wrong" else ():
            alone = selecting(part).replace("{rows}", rows)
            inner = servers.compare(alone, zone)
            if inner.kind == "wrong":
                return f"{alone} in {zone}", inner
            if inner.kind == "invalid" and found.detail.startswith(_OVERFLOW):
                found = inner  # the service need not compute a value that has no effect
                break
        if found.kind in ("same", "wrong"):
            break
    return f"{text} in {zone}", found


def _parts(chosen):
    """Yield an expression after its arguments."""
    for argument in chosen.arguments:
        yield from _parts(argument)
    yield chosen
