"""Statements of the forms that Grafana, Superset and Metabase build, for the tables of `tables`.

The forms follow Grafana's MySQL data source, Superset's `MySQLEngineSpec` with SQLAlchemy's MySQL
dialect, and Metabase's MySQL driver with its SQL query processor. The tools themselves are not run.
"""

import sqlglot

_FROM_S, _TO_S = 1_792_800_000, 1_792_972_800
"""Two days around Berlin's clock change in October."""
_ORDINARY = "id < 100"


def grafana():
    """Yield its macros, and the queries of its builder and of dashboards' variables."""
    during = f"_time BETWEEN FROM_UNIXTIME({_FROM_S}) AND FROM_UNIXTIME({_TO_S})"
    boiler = f"FROM lake.plant WHERE topic = 'plant/boiler' AND tag = 'celsius' AND {during}"
    yield "SELECT 1"
    for seconds in (1, 300, 86_400):
        group = f"UNIX_TIMESTAMP(_time) DIV {seconds} * {seconds}"
        yield f'SELECT {group} AS "time", avg(number) AS celsius {boiler} GROUP BY 1 ORDER BY 1'
        yield (
            f'SELECT {group} AS "time", tag AS metric, max(number) AS "number" FROM plant '
            f"WHERE {during} GROUP BY 1, 2 ORDER BY {group}, 2"
        )
    for name in ("AVG", "COUNT", "MAX", "MIN", "SUM", "VARIANCE", "STDDEV"):
        yield f"SELECT {name}(number), tag FROM lake.plant GROUP BY tag ORDER BY tag DESC LIMIT 50 "
    yield (
        "SELECT cast(cast(UNIX_TIMESTAMP(_time)/(7200) as signed)*7200 as signed) AS time, "
        f"min(number) AS value, 'low' AS metric {boiler} GROUP BY time ORDER BY time"
    )
    yield f"SELECT UNIX_TIMESTAMP(_time) as time_sec, number AS value {boiler} ORDER BY _time ASC"
    yield f"SELECT _time AS time, number, `text` {boiler} ORDER BY time DESC LIMIT 1"
    yield f"SELECT _time AS \"time\", _time AS timeend, text, concat(topic, ',', tag) tags {boiler}"
    yield f"SELECT FROM_UNIXTIME({_FROM_S}), FROM_UNIXTIME({_TO_S})"
    yield (
        "SELECT count(*) FROM plant WHERE _time BETWEEN "
        f"DATE_ADD(FROM_UNIXTIME(0), INTERVAL -86400 SECOND) AND FROM_UNIXTIME({_TO_S})"
    )
    yield (
        'SELECT big DIV 300 * 300 AS "time", sum(wide) FROM typed '
        f"WHERE big >= {_FROM_S} AND big <= {_TO_S} GROUP BY 1 ORDER BY 1"
    )
    yield f"SELECT id FROM typed WHERE big >= {_FROM_S}000000000 AND big <= {_TO_S}000000000"
    yield f"SELECT DISTINCT topic FROM plant WHERE {during}"
    yield "SELECT DISTINCT tag AS __text, tag AS __value FROM plant WHERE topic LIKE 'plant%'"
    yield "SELECT count(*) FROM plant WHERE tag IN ('bar','it''s','a\\\\b') AND topic IN('x', '')"
    yield "SELECT count(*) FROM plant WHERE tag REGEXP '^(bar|ENERGY\\\\.Total)$'"
    yield f"SELECT count(*) FROM plant WHERE _time >= FROM_UNIXTIME({_FROM_S}123 / 1000)"
    # The formats of a dashboard's range as a variable.
    yield "SELECT count(*) FROM plant WHERE _time > '2026-10-24T00:00:00.000Z'"
    yield (
        "SELECT * FROM lake.plant WHERE (number > 70 AND (text IS NULL OR text <> 'ON') AND "
        "NOT (tag NOT LIKE '%els%') AND number NOT BETWEEN 1 AND 2 AND COALESCE(text, '') = '' "
        "AND _time < '2026-10-25 02:30:00.000') ORDER BY _time LIMIT 50 "
    )
    yield "SELECT id FROM typed WHERE flag = true AND day = '2026-10-25' OR flag = false LIMIT 0"


_SUPERSET_GRAINS = (
    "{0}",
    "DATE_FORMAT({0}, '%Y-%m-%d %H:%i:%s')",
    "DATE_FORMAT({0}, '%Y-%m-%d %H:%i:00')",
    "DATE_FORMAT({0}, '%Y-%m-%d %H:00:00')",
    "DATE_ADD(DATE({0}), INTERVAL (HOUR({0})*60*60 + MINUTE({0})*60 + SECOND({0})) SECOND)",
    "DATE_ADD(DATE({0}), INTERVAL (HOUR({0})*60 + MINUTE({0})) MINUTE)",
    "DATE_ADD(DATE({0}), INTERVAL HOUR({0}) HOUR)",
    "DATE({0})",
    "DATE(DATE_SUB({0}, INTERVAL DAYOFWEEK({0}) - 1 DAY))",
    "DATE(DATE_SUB({0}, INTERVAL DAYOFWEEK(DATE_SUB({0}, INTERVAL 1 DAY)) - 1 DAY))",
    "DATE(DATE_SUB({0}, INTERVAL DAYOFMONTH({0}) - 1 DAY))",
    "MAKEDATE(YEAR({0}), 1) + INTERVAL QUARTER({0}) QUARTER - INTERVAL 1 QUARTER",
    "DATE(DATE_SUB({0}, INTERVAL DAYOFYEAR({0}) - 1 DAY))",
)


def superset():
    """Yield its charts' queries, also as newer versions spell them after parsing them."""
    for statement in _superset():
        yield statement
        yield sqlglot.transpile(statement, "mysql", pretty=True)[0]


def _superset():
    since = "STR_TO_DATE('2026-10-24 00:00:00.000000', '%Y-%m-%d %H:%i:%s.%f')"
    during = f"_time >= {since} AND _time < STR_TO_DATE('2026-10-26', '%Y-%m-%d')"
    times = {"at": "at", "wall": "wall", "day": "day", "big": "from_unixtime(big)"}
    times["medium"] = "from_unixtime((medium/1000))"
    for pattern in _SUPERSET_GRAINS:
        for name, column in times.items():
            grain = pattern.format(column)
            yield (
                f"SELECT {grain} AS {name}, count(*) AS count \nFROM lake.typed \n"
                f"WHERE {_ORDINARY} GROUP BY {grain} ORDER BY count DESC, 1 \n LIMIT 10000"
            )
    metrics = ("AVG", "COUNT", "MAX", "MIN", "sum", "stddev_samp", "var_samp")
    for metric in (*(f"{name}(number)" for name in metrics), "count(DISTINCT number)"):
        yield (
            f"SELECT DATE(_time) AS _time, tag AS tag, {metric} AS `{metric}` FROM lake.plant "
            f"WHERE {during} GROUP BY DATE(_time), tag ORDER BY 1, tag LIMIT 10000"
        )
    yield (
        "SELECT DATE(_time) AS __timestamp, tag AS tag, max(number) AS `MAX(number)` FROM plant "
        "INNER JOIN (SELECT tag AS tag__, max(number) AS mme_inner__ FROM plant "
        f"WHERE {during} GROUP BY tag ORDER BY mme_inner__ DESC LIMIT 2) AS series_limit "
        "ON tag = tag__ GROUP BY DATE(_time), tag ORDER BY `MAX(number)` DESC, 1, 2"
    )
    yield (
        "SELECT topic AS topic FROM (SELECT * FROM plant\n-- a remark\n) AS virtual_table "
        "WHERE (tag NOT IN ('bar')) AND (text IS NULL OR text IN ('ON')) AND number != 3 AND "
        "lower(topic) LIKE lower('%B%') GROUP BY topic HAVING ((SUM(number) > 10)) "
        "ORDER BY COUNT(*) DESC LIMIT 100"
    )
    yield "SELECT COUNT(*) AS rowcount FROM (SELECT tag AS tag FROM plant LIMIT 50) AS rowcount_qry"
    yield "SELECT DISTINCT tag AS column_values FROM lake.plant LIMIT 10000"
    yield "SELECT id AS id FROM typed WHERE flag IS true OR flag IS NOT false AND flag = true"
    yield "SELECT id FROM typed WHERE 1 != 1 OR false"
    yield "SELECT _time AS _time, number AS number FROM plant ORDER BY _offset LIMIT 10 OFFSET 20"
    yield "SELECT * FROM lake.typed LIMIT 100"
    yield "SELECT min(_time) AS `MIN(_time)`, max(_time) AS `MAX(_time)` FROM plant"
    yield "SELECT tag, quality, count(*) AS count FROM plant GROUP BY tag, quality WITH ROLLUP"
    # SQLAlchemy 1.4 probes the driver with these.
    yield "SELECT CAST('plain' AS CHAR(60)) AS anon_1"
    yield "SELECT CAST('collated' AS CHAR CHARACTER SET utf8mb4) COLLATE utf8mb4_bin AS anon_1"


def _metabase_times(column):
    def truncated(form):
        return f"STR_TO_DATE(DATE_FORMAT(CAST({column} AS datetime), '{form}'), '{form}')"

    def week(of):
        return f"STR_TO_DATE(CONCAT(YEARWEEK({of}), ' Sunday'), '%X%V %W')"

    year = f"MAKEDATE(YEAR({column}), 1)"
    yield truncated("%Y-%m-%d %H:%i")
    yield truncated("%Y-%m-%d %H")
    for day in (
        f"DATE({column})",
        week(column),
        f"DATE_ADD({week(f'DATE_ADD({column}, INTERVAL -1 day)')}, INTERVAL 1 day)",
        f"STR_TO_DATE(CONCAT(DATE_FORMAT({column}, '%Y-%m'), '-01'), '%Y-%m-%d')",
        f"STR_TO_DATE(CONCAT(YEAR({column}), '-', (QUARTER({column}) * 3) - 2, '-01'), '%Y-%m-%d')",
        year,
    ):
        yield day
        yield f"CAST({day} AS datetime)"
    parts = ("SECOND", "MINUTE", "HOUR", "DAYOFWEEK", "DAYOFMONTH", "DAYOFYEAR", "MONTH", "QUARTER")
    yield from (f"{part}({column})" for part in (*parts, "YEAR"))
    yield f"WEEK({column}, 3)"
    yield f"COALESCE(NULLIF((DAYOFWEEK({column}) + 6) % 7, 0), 7)"
    yield f"CEIL(DAYOFYEAR({week(column)}) / 7.0)"
    yield f"CAST(ROUND(1 + CEIL((DAYOFYEAR({column}) - (8 - DAYOFWEEK({year}))) / 7.0)) AS signed)"


def _metabase_expressions():
    units = ("second", "minute", "hour", "day", "week", "month", "quarter", "year")
    yield from (f"DATE_ADD(at, INTERVAL -3 {unit})" for unit in units)
    yield from (f"TIMESTAMPDIFF({unit}, at, wall)" for unit in units[:3])
    yield from (f"TIMESTAMPDIFF({u}, CAST(at AS date), CAST(wall AS date))" for u in units[4:])
    yield from (f"{name}(wide)" for name in ("ABS", "FLOOR", "CEIL", "ROUND", "SQRT"))
    yield from (f"{name}(word)" for name in ("TRIM", "LTRIM", "RTRIM", "UPPER", "LOWER"))
    yield from (f"CAST({name} AS char)" for name in ("big", "wide", "price", "at", "day", "flag"))
    yield from (f"FROM_UNIXTIME(big{by})" for by in ("", " / 1000.0", " / 1000000.0"))
    yield from (
        *("DATE_ADD(at, INTERVAL 0.25 second)", "DATEDIFF(wall, at)", "NOW(6)", "DATE(NOW(6))"),
        "CONVERT_TZ(wall, 'UTC', 'Asia/Kolkata')",
        *("LOG(10, wide)", "EXP(tiny)", "POWER(wide, 2)", "small + wide - 1", "big * price * 2.5"),
        "CAST(big AS double) / NULLIF(CAST(small AS double), 0.0)",
        *("big / NULLIF(small, 0)", "CAST(wide AS double) / 2.0", "CAST(numeral AS double)"),
        *("CAST(ROUND(wide) AS signed)", "CAST(numeral AS signed)", "CAST(stamp AS date)"),
        *("CAST(stamp AS datetime)", "CONVERT(DATE_FORMAT(wall, '%Y%m%d%H%i%s'), DATETIME)"),
        *("CHAR_LENGTH(word)", "SUBSTRING(word, 2)", "SUBSTRING(word, 2, 3)"),
        *("REPLACE(word, 'a', 'ü')", "CONCAT(word, ' ', big)", "COALESCE(word, numeral, '-')"),
        *("REGEXP_SUBSTR(word, '[a-c]+')", "REGEXP_SUBSTR(word, '\\\\d+')"),
        "CASE WHEN wide > 1 THEN 'high' WHEN wide IS NULL THEN word ELSE 'low' END",
        "CASE WHEN 2 < 1 THEN '' WHEN 2 > (1 + FLOOR((LENGTH(word) - "
        "LENGTH(REPLACE(word, '/', ''))) / LENGTH('/'))) THEN '' "
        "ELSE SUBSTRING_INDEX(SUBSTRING_INDEX(word, '/', 2), '/', -1) END",
        # The fields of a JSON column.
        "CASE WHEN LENGTH(CAST(pose AS char)) < 50000 THEN pose ELSE NULL END",
        "CONVERT(JSON_UNQUOTE(JSON_EXTRACT(pose, '$.\\\"name\\\"')), CHAR)",
        "CONVERT(JSON_UNQUOTE(JSON_EXTRACT(pose, '$.\\\"n\\\"')), SIGNED)",
        "CONVERT(JSON_UNQUOTE(JSON_EXTRACT(labels, '$.\\\"a\\\"')), UNSIGNED)",
        "JSON_UNQUOTE(JSON_EXTRACT(pose, '$.\\\"x\\\"')) + 0.0",
        "JSON_UNQUOTE(JSON_EXTRACT(pose, '$.\\\"ok\\\"'))",
    )


def metabase():
    """Yield the queries of its scans, and of its questions."""
    remark = "-- Metabase:: userID: 1 queryType: MBQL queryHash: 0a1b\n"
    number, tag, at = "`plant`.`number`", "`plant`.`tag`", "`plant`.`_time`"
    yield "SELECT TRUE AS `_` FROM `plant` WHERE 1 <> 1 LIMIT 0"
    yield (
        "SELECT `source`.`number` AS `number`, `source`.`substring1` AS `substring1` FROM (SELECT "
        f"{number} AS `number`, SUBSTRING({tag}, 1, 1234) AS `substring1` FROM `plant`) "
        "AS `source` LIMIT 10000"
    )
    yield f"{remark}SELECT {tag} AS `tag` FROM `plant` GROUP BY {tag} ORDER BY {tag} ASC LIMIT 1000"
    for name in ("at", "wall", "day"):
        for each in _metabase_times(f"`typed`.`{name}`"):
            yield (
                f"{remark}SELECT {each} AS `{name}`, COUNT(*) AS `count` FROM `typed` "
                f"WHERE {_ORDINARY} GROUP BY {each} ORDER BY {each} ASC"
            )
    for each in _metabase_expressions():
        yield f"SELECT `id`, {each} AS `custom` FROM `typed` WHERE {_ORDINARY} LIMIT 2000"
    for each in (
        *(f"{name}({number})" for name in ("SUM", "AVG", "MIN", "MAX", "STDDEV_POP", "VAR_POP")),
        f"COUNT(DISTINCT {number})",
        f"COUNT(DISTINCT CASE WHEN {number} > 3 THEN `plant`.`quality` END)",
        f"SUM(CASE WHEN {number} > 70 THEN {number} ELSE 0.0 END)",
        f"SUM(CASE WHEN {number} > 70 THEN 1 ELSE 0.0 END) / COUNT(*)",
        f"CAST(SUM({number}) AS double) / NULLIF(CAST(COUNT(*) AS double), 0.0)",
    ):
        yield f"SELECT {tag} AS `tag`, {each} AS `a` FROM `plant` GROUP BY {tag} ORDER BY {tag} ASC"
    for each in (
        f"FLOOR({number} / 12.5) * 12.5",
        f"(FLOOR(({number} - -20.0) / 20.0) * 20.0) + -20.0",
    ):
        yield f"SELECT {each} AS `n`, COUNT(*) FROM `plant` GROUP BY {each} ORDER BY {each} ASC"
    month = "STR_TO_DATE(CONCAT(DATE_FORMAT({}, '%Y-%m'), '-01'), '%Y-%m-%d')"
    for each in (
        f"({at} >= DATE(DATE_ADD(NOW(6), INTERVAL -30 day))) AND ({at} < DATE(NOW(6)))",
        f"{at} >= {month.format('DATE_ADD(NOW(6), INTERVAL -1 month)')}",
        f"{at} >= convert_tz('2026-10-25 00:00:00.000', 'Europe/Berlin', @@session.time_zone)",
        f"{at} < convert_tz('2026-10-25 00:00:00.000', '+02:00', @@session.time_zone)",
        f"{at} >= '2026-10-24 00:00:00' AND {at} < timestamp '2026-10-26 00:00:00.000'",
        f"DATE({at}) BETWEEN date '2026-10-24' AND '2026-10-25'",
        f"({tag} <> 'bar') OR ({tag} IS NULL)",
        f"({tag} = 'bar') OR ({tag} = 'value') OR {number} IN (70, 77.0)",
        "(`plant`.`text` IS NOT NULL) AND ((`plant`.`text` <> '') OR (`plant`.`text` IS NULL))",
        f"LOWER({tag}) LIKE '%energy%' AND NOT ({tag} LIKE 'ENERGY\\\\_%')",
        f"{tag} LIKE CONCAT('%', `plant`.`text`, '%') OR {number} BETWEEN 1 AND 70.5",
    ):
        yield f"SELECT COUNT(*) AS `count` FROM `plant` WHERE {each}"
    for each in ("SUM(`source`.`number`)", "COUNT(*)"):
        yield (
            f"SELECT `source`.`tag` AS `tag`, `source`.`_time` AS `_time`, SUM({each}) OVER "
            "(PARTITION BY `source`.`tag` ORDER BY `source`.`tag` ASC, `source`.`_time` ASC "
            f"ROWS UNBOUNDED PRECEDING) AS `sum` FROM (SELECT {tag} AS `tag`, {number}, "
            f"CAST(DATE({at}) AS datetime) AS `_time` FROM `plant`) AS `source` "
            "GROUP BY `source`.`tag`, `source`.`_time` ORDER BY `source`.`tag`, `source`.`_time`"
        )
    for kind in ("LEFT", "RIGHT", "INNER"):
        yield (
            "SELECT `Devices - Topic`.`room` AS `Devices - Topic__room`, COUNT(*) AS `count` FROM "
            f"`plant` {kind} JOIN (SELECT `devices`.`topic` AS `topic`, `devices`.`room` AS `room` "
            "FROM `devices`) AS `Devices - Topic` ON `plant`.`topic` = `Devices - Topic`.`topic` "
            "GROUP BY `Devices - Topic`.`room` ORDER BY `count` DESC, `Devices - Topic`.`room` ASC"
        )


def catalog():
    """Yield the tools' queries of `information_schema` whose rows are the same in MySQL."""
    columns = "FROM information_schema.columns"
    yield (
        "SELECT table_name FROM information_schema.tables WHERE table_schema = database() "
        "ORDER BY table_name"
    )
    yield (
        f"SELECT column_name, data_type {columns} WHERE table_schema = 'lake' "
        "AND table_name = 'devices' ORDER BY column_name"
    )
    yield (
        f"SELECT column_name {columns} WHERE table_schema = database() AND table_name = 'typed' "
        "AND data_type IN ('bigint','int','double','float') AND column_name <> 'id' ORDER BY 1"
    )
    yield (
        "SELECT COUNT(*) FROM information_schema.tables "
        "WHERE table_schema = 'lake' AND table_name = 'plant'"
    )
    yield (
        "SELECT `c`.`column_name` AS `name`, `c`.`ordinal_position` - 1 AS `place`, NULL AS `s`, "
        "IF(`column_type` = 'tinyint(1)', 'BIT', UPPER(`c`.`data_type`)) AS `type`, "
        "`c`.`extra` = 'auto_increment' AS `counts`, ((`column_default` IS NULL) OR "
        "(LOWER(`column_default`) = 'null')) AND (`is_nullable` = 'NO') AND NOT "
        "(`c`.`extra` = 'auto_increment') AS `required`, `c`.`column_key` = 'PRI' AS `pk?`, "
        "IF(LOWER(`column_default`) = 'null', NULL, `column_default`) AS `default`, "
        "(`generation_expression` IS NOT NULL) AND (`generation_expression` <> '') AS `generated`, "
        "NULLIF(`c`.`column_comment`, '') AS `comment` FROM `information_schema`.`columns` AS `c` "
        "WHERE c.table_schema not in ('information_schema','performance_schema','sys','mysql') "
        "AND (`c`.`table_schema` = 'lake') AND (LOWER(`c`.`table_name`) IN ('typed', 'devices')) "
        "AND column_name <> 'at' ORDER BY `c`.`table_name` ASC, `c`.`ordinal_position` ASC"
    )
    yield (
        "SELECT NULL AS `s`, `a`.`referenced_table_name` AS `t`, `a`.`referenced_column_name`, "
        "`a`.`column_name` FROM `information_schema`.`key_column_usage` AS `a` INNER JOIN "
        "`information_schema`.`table_constraints` AS `b` USING (`constraint_schema`, "
        "`constraint_name`, `table_name`) WHERE (`b`.`constraint_type` = 'FOREIGN KEY') AND "
        "(`a`.`referenced_table_schema` IS NOT NULL) AND (`a`.`table_name` IN ('plant')) "
        "ORDER BY `a`.`table_name` ASC"
    )
    yield (
        "SELECT time_format(timediff(now(), convert_tz(now(), @@GLOBAL.time_zone, '+00:00')), "
        "'%H:%i') AS 'offset';"
    )
