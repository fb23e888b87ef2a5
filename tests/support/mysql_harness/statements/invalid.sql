-- Precedence.
SELECT id, word LIKE 'a%' + 1 FROM typed;
SELECT 1 = NOT 0;
SELECT 1 + NOT 0;
SELECT INTERVAL 1 DAY;
SELECT INTERVAL 1 DAY - day FROM typed;
SELECT day + (INTERVAL 1 DAY) FROM typed WHERE id < 100;
SELECT day + INTERVAL 1 DAYS FROM typed WHERE id < 100;
SELECT day + INTERVAL '1 day' FROM typed WHERE id < 100;
SELECT day + INTERVAL '1' DAY '2' HOUR FROM typed WHERE id < 100;

-- Literals.
SELECT 1e400;
SELECT x'4';
SELECT r'a' FROM typed;
SELECT DATE '2026-02-30';
SELECT DATE '2026-10-25 01:00:00';
SELECT TIMESTAMP '2026-10-25';
SELECT DATETIME '2026-10-25 02:30:00';
SELECT 1_000;
SELECT 1a;
SELECT 1e;
SELECT \N;

-- Comments and names of columns.
SELECT * FROM (SELECT id, id FROM typed) AS t;
SELECT * FROM (SELECT id FROM typed);
SELECT * FROM (SELECT id, tiny FROM typed) AS t (a);
SELECT * FROM typed AS t (a);
SELECT id AS order FROM typed;
SELECT T.id FROM typed AS t;
SELECT typed.id FROM typed AS t;
SELECT other.typed.id FROM typed;
SELECT pose.x FROM typed;
SELECT rowid FROM typed;
SELECT typed FROM typed;
SELECT id + 1 AS a, a + 1 FROM typed;
SELECT id + 1 AS a FROM typed WHERE a = 2;
SELECT *;
SELECT id, * FROM typed;
SELECT 1,;
SELECT concat('a',, 'b');

-- Syntax that only other databases have.
SELECT id::char FROM typed;
SELECT id == 1 FROM typed;
SELECT 2 ** 3;
SELECT 7 // 2;
SELECT items[1] FROM typed;
SELECT word ILIKE 'a%' FROM typed;
SELECT tiny IS DISTINCT FROM small FROM typed;
SELECT id FROM typed WHERE tiny NOTNULL;
SELECT count(*) FILTER (WHERE flag) FROM typed;
SELECT id FROM typed ORDER BY tiny NULLS LAST, id;
SELECT id FROM typed ORDER BY tiny NULLS FIRST, id;
SELECT id FROM typed QUALIFY row_number() OVER (ORDER BY id) = 1;
SELECT flag, count(*) FROM typed GROUP BY ALL;
SELECT DISTINCT ON (flag) id FROM typed;
SELECT * EXCEPT (id) FROM devices;
FROM devices;
SELECT TOP 1 id FROM devices;
SELECT id FROM devices ORDER BY id FETCH FIRST 2 ROWS ONLY;
SELECT id FROM devices ORDER BY id OFFSET 2;
SELECT id FROM devices LIMIT 2 ORDER BY id;
SELECT id FROM devices GROUP BY id WHERE id = 1;
SELECT CAST(id AS INT) FROM typed;
SELECT CAST(id AS BIGINT) FROM typed;
SELECT CAST(id AS VARCHAR) FROM typed;
SELECT CAST(id AS TEXT) FROM typed;
SELECT CAST(day AS TIMESTAMP) FROM typed WHERE id < 100;
SELECT TRY_CAST(id AS SIGNED) FROM typed;
SELECT date_trunc('day', at) FROM typed;
SELECT nvl(tiny, 0) FROM typed;
SELECT len(word) FROM typed;
SELECT median(id) FROM typed;
SELECT at AT TIME ZONE 'UTC' FROM typed;
SELECT lag(tiny) IGNORE NULLS OVER (ORDER BY id) FROM typed;
SELECT * FROM devices a FULL OUTER JOIN devices b ON a.id = b.id + 1;
SELECT * FROM devices a LEFT SEMI JOIN devices b ON a.id = b.id + 1;
SELECT id FROM typed WHERE id IN ();

-- Order and limits.
SELECT id FROM typed ORDER BY 2;
SELECT id FROM typed ORDER BY 0;
SELECT id AS a, tiny AS a FROM typed ORDER BY a;
SELECT id FROM typed ORDER BY count(*);
SELECT id FROM typed ORDER BY id LIMIT 1 + 1;
SELECT id FROM typed ORDER BY id LIMIT -1;
SELECT id FROM typed ORDER BY id LIMIT 1.5;
SELECT id FROM typed ORDER BY id LIMIT '2';
SELECT DISTINCT flag FROM typed ORDER BY id;

-- Groups.
SELECT sum(wide * 1e300) FROM typed;
SELECT std(DISTINCT tiny) FROM typed;
SELECT count(tiny, small) FROM typed;
SELECT count() FROM typed;
SELECT max(tiny, small) FROM typed;
SELECT sum(count(*)) FROM typed;
SELECT tiny % 2 AS odd, count(*) FROM typed GROUP BY odd + 1;
SELECT tiny % 2 + 1, count(*) FROM typed GROUP BY tiny % 2;
SELECT tiny % 2, count(*) FROM typed GROUP BY tiny % 2 HAVING tiny % 2 = 1;
SELECT tag FROM plant GROUP BY tag HAVING number > 1;
SELECT id FROM typed HAVING tiny > 1;
SELECT id, count(*) FROM typed;
SELECT tag, number FROM plant GROUP BY tag;
SELECT count(*) AS n FROM plant GROUP BY n;
SELECT count(*) FROM plant GROUP BY 1;
SELECT id FROM typed WHERE count(*) > 1;
SELECT tag FROM plant GROUP BY tag DESC;
SELECT tag, count(*) FROM plant GROUP BY CUBE (tag);

-- Joins.
SELECT a.id, b.id FROM devices a LEFT JOIN devices b;
SELECT id FROM devices a JOIN devices b ON a.id = b.id;
SELECT 1 FROM devices JOIN devices ON 1;
SELECT d.id, l.n FROM devices d, (SELECT count(*) AS n FROM plant WHERE topic = d.topic) AS l;
SELECT id FROM devices PARTITION (p0);

-- Conditions that decide which files are read.
SELECT id FROM typed WHERE at > 'soon';
SELECT id FROM typed WHERE at > '';

-- Subqueries.
SELECT (SELECT id FROM devices);
SELECT (SELECT id, room FROM devices LIMIT 1);
SELECT id FROM typed WHERE id IN (SELECT id FROM devices ORDER BY id LIMIT 2);

-- Common table expressions.
WITH a AS (SELECT * FROM b), b AS (SELECT 1) SELECT * FROM a;
WITH a AS (SELECT 1), a AS (SELECT 2) SELECT * FROM a;
WITH a AS (SELECT 1 AS n) SELECT * FROM A;
WITH a AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM a WHERE n < 3) SELECT * FROM a;
WITH RECURSIVE a (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM a WHERE n < 1001) SELECT count(*) FROM a;
WITH RECURSIVE a (n) AS (SELECT 0.5 UNION ALL SELECT n * 1.5 FROM a WHERE n < 20) SELECT * FROM a;
WITH RECURSIVE a (n, s) AS (SELECT 1, 'a' UNION ALL SELECT n + 1, concat(s, 'b') FROM a WHERE n < 3) SELECT * FROM a;
WITH RECURSIVE a (n) AS (SELECT 1 UNION ALL SELECT max(n) + 1 FROM a WHERE n < 3) SELECT * FROM a;

-- Set operations.
SELECT id FROM devices UNION SELECT 9 ORDER BY devices.id;
SELECT id FROM devices ORDER BY id UNION SELECT 9;
SELECT id FROM devices LIMIT 1 UNION SELECT 9;
SELECT 1 UNION SELECT 1, 2;
SELECT * FROM (VALUES (1), (2)) AS t (n);

-- Windows.
SELECT id, lag(tiny, -1) OVER (ORDER BY id) FROM typed;
SELECT id, lag(tiny, id) OVER (ORDER BY id) FROM typed;
SELECT id, nth_value(tiny, 0) OVER (ORDER BY id) FROM typed;
SELECT id, ntile(0) OVER (ORDER BY id) FROM typed;
SELECT id, count(*) OVER (ORDER BY id ROWS BETWEEN 1 FOLLOWING AND CURRENT ROW) FROM typed;
SELECT id, count(*) OVER (ORDER BY day RANGE 1 PRECEDING) FROM typed;
SELECT id, count(*) OVER (ORDER BY id GROUPS 1 PRECEDING) FROM typed;
SELECT id, count(*) OVER (ORDER BY id ROWS 1 PRECEDING EXCLUDE CURRENT ROW) FROM typed;
SELECT id, count(*) OVER (ORDER BY id ROWS tiny PRECEDING) FROM typed;
SELECT id, sum(id) OVER (w ORDER BY id) FROM typed WINDOW w AS (ORDER BY tiny);
SELECT id, count(DISTINCT tiny) OVER () FROM typed;
SELECT id, GROUP_CONCAT(tiny) OVER () FROM typed;
SELECT id, row_number() OVER (ORDER BY 1) FROM typed;
SELECT -id AS a, row_number() OVER (ORDER BY a) FROM typed;
SELECT id FROM typed WHERE row_number() OVER () = 1;
SELECT row_number() OVER () AS n FROM typed HAVING n = 1;
SELECT row_number() FROM typed;

-- The clock, and the connection.
SELECT NOW(7);

-- Texts and JSON.
SELECT JSON_EXTRACT(text, '$.a') FROM plant;
SELECT CONCAT(word) -> '$.x' FROM typed;
