-- Precedence.
SELECT id, tiny BETWEEN 0 AND 3 BETWEEN 1 AND 2 FROM typed;
SELECT 1 | 2 & 4, 1 << 2 + 1, 2 * 3 ^ 1, ~1 + 1, 6 & 3 = 2, 1 ^ 3 | 4, -1 >> 60;
SELECT day + INTERVAL 1 DAY * 2 FROM typed WHERE id < 100;

-- Literals.
SELECT 9223372036854775808, 18446744073709551615;
SELECT 1234567890123456789012345678901234567890123;
SELECT 'a' 'b';
SELECT 'a' 'b' "c" AS d;
SELECT x'41' + 0, 0x41 + 0, 0x41 = 65, 0x41 = 'A';
SELECT b'1000001', 0b1000001;
SELECT N'abc', _utf8mb4'abc';
SELECT _latin1'ü';
SELECT 1.e2, 1.5x;

-- Comments and names of columns.
SELECT 1 /*!99999 + 1 */ AS a;
SELECT /*+ MAX_EXECUTION_TIME(10000) */ count(*) FROM plant;
SELECT /*+ SET_VAR(time_zone = '+05:00') */ at FROM typed;
SELECT SQL_NO_CACHE id FROM devices;
SELECT SQL_CALC_FOUND_ROWS id FROM devices;

-- Order and limits.
SELECT id FROM typed ORDER BY pose, id;
SELECT id FROM devices FOR UPDATE;

-- Groups.
SELECT sum(abs(wide)), sum(1e308) FROM typed;
SELECT min(id), count(*) FROM typed GROUP BY pose;
SELECT tag, ANY_VALUE(topic) FROM plant GROUP BY tag;
SELECT ANY_VALUE(id) FROM devices;
SELECT coalesce(tag, 'all') AS t, GROUPING(tag), count(*) FROM plant GROUP BY tag WITH ROLLUP;
SELECT tag, count(*) FROM plant GROUP BY ROLLUP (tag);
SELECT GROUP_CONCAT(tiny ORDER BY 1 DESC SEPARATOR '') FROM typed;
SELECT GROUP_CONCAT(topic ORDER BY _offset) FROM plant;
SELECT BIT_AND(tiny), BIT_OR(tiny), BIT_XOR(tiny) FROM typed;
SELECT JSON_ARRAYAGG(id), JSON_OBJECTAGG(id, room) FROM devices WHERE id = 1;

-- Joins.
SELECT * FROM devices NATURAL JOIN plant WHERE tag = 'bar';
SELECT a.id, b.id, c.id FROM devices a, devices b RIGHT JOIN devices c ON b.id = c.id + 3;
SELECT a.id, b.id, c.id FROM devices a LEFT JOIN (devices b JOIN devices c ON b.id = c.id + 1) ON a.id = b.id;
SELECT a.id, b.id, c.id FROM devices a LEFT JOIN devices b JOIN devices c ON b.id = c.id + 1 ON a.id = b.id;
SELECT a.id, b.id, c.id FROM devices a JOIN devices b RIGHT JOIN devices c ON b.id = c.id + 3;
SELECT d.id, l.n FROM devices d, LATERAL (SELECT count(*) AS n FROM plant WHERE topic = d.topic) AS l;
SELECT id FROM devices USE INDEX ();

-- Conditions that decide which files are read.
SELECT count(*) FROM plant WHERE tag COLLATE utf8mb4_general_ci = 'CELSIUS';
SELECT count(*) FROM plant WHERE tag COLLATE utf8mb4_0900_ai_ci = 'CELSIUS';
SELECT id FROM typed WHERE at > 20261025;
SELECT id FROM typed WHERE at > 1792888200;

-- Subqueries.
SELECT id, (tiny, flag) = (1, 1), (tiny, small) < (2, 5), (tiny, flag) IN ((1, 1), (0, NULL)) FROM typed;
SELECT id + 1 AS a, (SELECT a) FROM devices;

-- Common table expressions.
WITH RECURSIVE a (n) AS (SELECT 1 UNION SELECT (n + 1) % 4 FROM a) SELECT * FROM a;
WITH RECURSIVE a (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM a LIMIT 5) SELECT * FROM a;
WITH RECURSIVE a (n) AS (SELECT 1 UNION ALL SELECT n + 0.6 FROM a WHERE n < 5) SELECT * FROM a;

-- Set operations.
SELECT 1 UNION ALL SELECT 2.50 UNION ALL SELECT 'a';
SELECT 1 UNION SELECT 1.0 UNION SELECT '1';
SELECT single FROM typed UNION ALL SELECT tiny FROM typed;
SELECT word FROM typed UNION ALL SELECT raw FROM typed;
SELECT tiny FROM typed INTERSECT ALL SELECT small FROM typed;
SELECT tiny FROM typed EXCEPT ALL SELECT small FROM typed;
VALUES ROW(1, 2), ROW(3, 4);

-- The clock, and the connection.
SELECT NOW() + 0, CURDATE() + 0, CURDATE() - 1;
SELECT @n := 1, @n + 1;
SELECT @missing;

-- Texts and JSON.
SELECT id, word = x'616263' FROM typed;
SELECT count(*) FROM plant WHERE TIME(_time) IN (TIME '18:00', TIME '06:00');
SELECT CAST(s AS SIGNED) FROM (SELECT UNIX_TIMESTAMP(at) AS s FROM typed) AS t;
SELECT id, NOT pose FROM typed;
SELECT id, CONCAT(IFNULL(single, single)) FROM typed;
SELECT UNIX_TIMESTAMP(wall) FROM typed UNION ALL SELECT 'never';
SELECT pose -> '$.x' > 1 FROM typed;
SELECT REPEAT('ab', 1000000);
SELECT LPAD('a', 2000000, 'b');
SELECT LENGTH(REPLACE(REPEAT('a', 2000), 'a', REPEAT('b', 2000)));
SELECT PI(), pi() * 1000000;
SELECT id, TIMEDIFF(SUBDATE(DATE_FORMAT(at, '%Y-%m-25'), INTERVAL 1 DAY), wall) FROM typed WHERE id < 100;
