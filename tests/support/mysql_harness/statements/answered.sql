-- Functions that Spark has under the same name, with another meaning.
SELECT STDDEV(number), STD(number), VARIANCE(number) FROM plant WHERE number IN (70, 77);
SELECT count(*) FROM plant WHERE DAYNAME(_time) NOT IN ('Saturday', 'Sunday');
SELECT MONTHNAME(_time), count(*) FROM plant GROUP BY 1;
SELECT avg(LEAST(number, 100)), avg(GREATEST(number, 0)) FROM plant WHERE tag = 'celsius';
SELECT TRIM(TRAILING '/state' FROM 'hall/heat/state'), TRIM(LEADING 'ha' FROM topic) FROM plant;
SELECT count(*) FROM plant WHERE topic REGEXP '[[:digit:]]';
SELECT (number - lag(number) OVER w) / (UNIX_TIMESTAMP(_time) - lag(UNIX_TIMESTAMP(_time)) OVER w) AS rate
  FROM plant WHERE tag = 'bar' WINDOW w AS (ORDER BY _time) ORDER BY _time;
SELECT STR_TO_DATE('1.2.2026', '%d.%m.%Y');
SELECT DATE_SUB(_time, INTERVAL DAYOFWEEK(_time) - 1 DAY) FROM plant;

-- Precedence.
SELECT 1 + 2 * 3, 7 - 2 - 1, 8 / 4 / 2, 7 DIV 2 * 2, 7 * 3 DIV 2, 7 % 4 * 2, 2 * 7 MOD 4, -2 * -3, 1--1, - - 1;
SELECT id, NOT tiny = 1, NOT tiny + 1, NOT NOT tiny, NOT tiny IS NULL, NOT tiny BETWEEN 1 AND 3 FROM typed WHERE id < 100;
SELECT id, !tiny = 1, !tiny + 1, !tiny IS NULL, - !tiny FROM typed WHERE id < 100;
SELECT id, tiny OR small AND flag, tiny AND small OR flag FROM typed;
SELECT id, tiny XOR small AND flag, tiny OR small XOR flag, tiny AND small XOR flag, NOT tiny XOR flag FROM typed;
SELECT id, tiny || small, tiny && small, tiny || small && flag FROM typed;
SELECT id, tiny = small < 1, tiny < small = flag, 3 > 2 > 1, 2 = 2 > 0, tiny <> 1 >= flag FROM typed;
SELECT id, tiny = 1 IS NULL, tiny IS NULL = 0, tiny < 2 IS TRUE FROM typed;
SELECT id, tiny + 1 IS NULL, -tiny IS NULL, tiny * small IS NOT NULL FROM typed WHERE id < 100;
SELECT id, flag = tiny IN (1, 2), flag = tiny BETWEEN 1 AND 2, flag = word LIKE 'a%' FROM typed;
SELECT id, tiny IN (1, 2) = flag, word LIKE 'a%' = flag FROM typed;
SELECT id, tiny BETWEEN 1 AND 2 = 1 FROM typed;
SELECT id, tiny BETWEEN 1 AND 3 AND flag, tiny NOT BETWEEN small AND 3 OR flag FROM typed;
SELECT day + INTERVAL 1 DAY - INTERVAL 2 HOUR, INTERVAL 1 DAY + day, day + INTERVAL 1 + 1 DAY > wall FROM typed WHERE id < 100;
SELECT day - INTERVAL -tiny DAY, day + INTERVAL (tiny) * 2 DAY, day + INTERVAL '1' + 1 DAY FROM typed WHERE id < 100;
SELECT BINARY 'a' = 'a ', BINARY word = 'abc' FROM typed;

-- Literals.
SELECT 1e15, -1.5e15, 1000000000000000.5e0, 999999999999999.9e0, 123456789012345678e0, 1e-15, 1.5e-16, -0.00001234e0, 5e-324;
SELECT 1, -1, +1, 1.0, 1.50, .5, 5., 007, 1e3, 1E-3, 1.5e+2, -0.0, -0e0, TRUE, false, NULL;
SELECT 9223372036854775807, -9223372036854775808, 0.000000000000000000000000000001;
SELECT 18446744073709551616, -9223372036854775809, 123456789012345678901234567890.12345678;
SELECT 1e14, 1e15, 1e16, 123456789012345678e0, 1e-4, 1e-5, 1e-15, 1e-16, 1.5e300, 0.1e0 + 0.2e0, 1234567890123456.7e0;
SELECT 'it''s', "say ""hi""", 'a\'b', 'a\\b', 'a\nb' AS n, 'a\%b', 'a\_b', 'a\qb', '', ' lead', 'Größe';
SELECT 'a\0b' AS a, '\Z\b\r\t' AS b, '🤖' AS c, '$1 ? :a {b} %s' AS d, '--' AS e, '/* */' AS f, ';' AS g;
SELECT x'4142', X'', 0x4142;
SELECT _binary'abc';
SELECT DATE '2026-10-25', TIMESTAMP '2026-10-25 02:30:00', TIMESTAMP '2026-10-25 02:30:00.50';
SELECT TIME '12:30:00', TIME '-100:00:00.5';
SELECT {d '2026-10-25'}, {ts '2026-10-25 02:30:00'};
SELECT {fn ucase('a')};
SELECT TIMESTAMP '2026-10-25 02:30:00+05:00';

-- Comments and names of columns.
SELECT /* a */ id /* b */, /* c */ id + 1 /* d */ FROM typed WHERE id = 1 -- e;
SELECT 1 /*! + 1 */ AS a;
SELECT 1 /* /* */ + 1 AS a;
SELECT ID, Typed.Tiny FROM typed AS Typed;
SELECT typed.id, lake.typed.tiny, `small`, (medium), ((big)), +wide, -price, (id + 1) FROM lake.typed WHERE id < 100;
SELECT count( * ),COUNT(id)  ,  max(id)+ 1, Min( `id` ) FROM typed;
SELECT id a, id AS `b c`, id 'd', id "e", id AS 'f''g', id AS `h``i`, id AS `Ü`, id AS `select`, id AS `"` FROM typed;
SELECT id AS ` a`, id AS ``, id AS `b ` FROM typed;
SELECT id, id, 1 AS id FROM typed;
SELECT ('a'), (1), (NULL), null, (1.5), -(1), (true), ((DATE '2026-01-01'));
SELECT CASE WHEN id = 1
  THEN 'a' ELSE	'b' END FROM typed;
SELECT concat(word, 'aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa',
  'bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb',
  'ccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc') FROM typed;
SELECT `count(*)` FROM (SELECT count(*) FROM plant) AS t;
SELECT ID FROM (SELECT id FROM typed) AS t;
SELECT * FROM (SELECT ID, 1 + 1, 'a' FROM typed) AS t;
SELECT * FROM (SELECT id, tiny FROM typed) AS t (a, b);
SELECT "id" FROM typed;
SELECT 1 FROM dual;
SELECT 1 FROM dual WHERE 0;
SELECT 1 WHERE 1 = 1;
SELECT d.*, 1 AS one, d.id FROM devices d;
SELECT ALL id FROM devices;
SELECT DISTINCTROW room FROM devices;

-- Order and limits.
SELECT id, tiny FROM typed ORDER BY tiny, id;
SELECT id, wide FROM typed ORDER BY wide DESC, id DESC;
SELECT id, word FROM typed ORDER BY word, id;
SELECT id, word FROM typed WHERE id < 100 ORDER BY word DESC, id;
SELECT id FROM typed ORDER BY raw, id;
SELECT id, at FROM typed ORDER BY at, id;
SELECT id, at + INTERVAL 0 SECOND AS t FROM typed ORDER BY t, id;
SELECT id, price FROM typed ORDER BY 2 DESC, 1 LIMIT 3, 4;
SELECT id, numeral FROM typed WHERE id < 100 ORDER BY numeral + 0, id;
SELECT id FROM typed ORDER BY tiny IS NULL, -id LIMIT 5 OFFSET 2;
SELECT -id AS id FROM typed ORDER BY id;
SELECT -id AS id FROM typed ORDER BY id + 0;
SELECT -id AS id FROM typed ORDER BY (id);
SELECT -id AS id FROM typed ORDER BY +id;
SELECT -id AS id FROM typed ORDER BY typed.id;
SELECT -id AS a FROM typed ORDER BY abs(a + 10), a;
SELECT id FROM typed ORDER BY 'tiny', NULL, 1.5, 1 + 1, id DESC;
SELECT tiny, id FROM typed ORDER BY (1), id;
SELECT tiny, id FROM typed ORDER BY -1, id;
SELECT tiny, id FROM typed ORDER BY TRUE, id;
SELECT id FROM typed ORDER BY id LIMIT 18446744073709551615 OFFSET 30;
SELECT DISTINCT tiny % 3 FROM typed ORDER BY tiny % 3 DESC;
SELECT DISTINCT flag AS f, tiny > 0 FROM typed ORDER BY flag, 2;
SELECT * FROM (SELECT id FROM typed ORDER BY wide DESC, id LIMIT 5) AS t ORDER BY id;

-- Groups.
SELECT DISTINCT tag, NULL, 'a', 7 FROM plant;
SELECT DISTINCT NULL, 'a ' FROM plant;
SELECT tag, ROUND(ROUND(avg(number) * 1.8 + 32, 1) / 7, 2) AS f FROM plant GROUP BY tag HAVING f > 5;
SELECT UPPER(tag) AS u, count(*) FROM plant GROUP BY u HAVING u LIKE 'C_L%' ORDER BY REVERSE(u);
SELECT at, count(*) FROM typed WHERE id < 100 GROUP BY at ORDER BY 1;
SELECT DISTINCT at FROM typed WHERE id < 100 ORDER BY at DESC;
SELECT count(*), count(tiny), sum(tiny), avg(tiny), min(word), max(day), std(wide) FROM typed WHERE id < 0;
SELECT count(*) FROM typed WHERE id < 0 GROUP BY flag;
SELECT sum(big), avg(big), sum(price), avg(price), sum(flag), avg(flag), avg(medium) FROM typed;
SELECT sum(exact), avg(exact) FROM typed WHERE id < 100;
SELECT sum(single), avg(single), min(single), sum(numeral), avg(numeral) FROM typed WHERE id < 100;
SELECT avg(id) * 1000, avg(id) + 0e0, avg(id) / 7, round(avg(id), 2), avg(id) = 1.3333, concat(avg(id)) FROM typed WHERE id IN (0, 1, 3);
SELECT a * 1000, a + 0e0 FROM (SELECT avg(id) AS a FROM typed WHERE id IN (0, 1, 3)) AS t;
SELECT flag, avg(tiny) * 1000, sum(tiny) / count(*) * 100, sum(tiny / 3), avg(tiny / 3) FROM typed GROUP BY flag;
SELECT var_samp(wide), stddev_samp(wide), var_pop(wide), stddev_pop(wide) FROM typed WHERE id = 2;
SELECT count(DISTINCT word), count(DISTINCT raw), count(DISTINCT wide), sum(DISTINCT tiny), avg(DISTINCT tiny) FROM typed;
SELECT count(DISTINCT flag, tiny) FROM typed;
SELECT count(DISTINCT at) FROM typed;
SELECT count(*), sum(1), max('a'), count(NULL), sum(NULL);
SELECT min(id), count(*) FROM typed GROUP BY word;
SELECT min(id), count(*) FROM typed GROUP BY wide * 0;
SELECT count(*) FROM (SELECT DISTINCT word FROM typed) AS t;
SELECT min(id), count(*) FROM typed GROUP BY at;
SELECT _time, count(*) FROM plant WHERE tag = 'celsius' GROUP BY _time;
SELECT DISTINCT _time FROM plant WHERE tag = 'celsius';
SELECT HOUR(_time), count(*) FROM plant GROUP BY _time;
SELECT tag, min(_time), max(_time), UNIX_TIMESTAMP(max(_time)) FROM plant GROUP BY tag;
SELECT tiny % 2 AS tiny, count(*) FROM typed GROUP BY tiny;
SELECT tiny % 2 AS odd, count(*) FROM typed GROUP BY odd HAVING odd <> 0;
SELECT tiny % 2 AS tiny, count(*) FROM typed GROUP BY 1 HAVING tiny > 0;
SELECT tiny % 2 AS tiny, count(*) FROM typed GROUP BY tiny HAVING tiny > 1;
SELECT tag, avg(number) AS number FROM plant GROUP BY tag HAVING number > 20 ORDER BY number;
SELECT tag, max(number) AS number FROM plant GROUP BY tag HAVING min(number) > 0 ORDER BY sum(number);
SELECT tag, count(*) AS n FROM plant GROUP BY tag HAVING n > 10 AND tag <> 'value' ORDER BY n * -1, tag;
SELECT count(*) FROM plant GROUP BY tag HAVING tag > 'c';
SELECT id + 1 AS a FROM typed HAVING a > 100;
SELECT count(*) FROM typed HAVING count(*) > 100;
SELECT 1 FROM typed HAVING max(id) > 100;
SELECT tag, count(*) FROM plant WHERE tag = 'bar';
SELECT 'a' AS k, 5 AS n, count(*) FROM plant GROUP BY k, n;
SELECT count(*) FROM plant GROUP BY 'tag';
SELECT count(*) FROM plant WHERE number > 1e9 GROUP BY NULL;
SELECT topic, tag, sum(number) FROM plant GROUP BY topic, tag WITH ROLLUP;
SELECT DATE(_time) AS d, count(*) FROM plant GROUP BY d WITH ROLLUP HAVING count(*) > 5 ORDER BY d, 2;
SELECT tag, count(*) FROM plant WHERE number > 1e9 GROUP BY tag WITH ROLLUP;
SELECT topic, GROUP_CONCAT(DISTINCT tag ORDER BY tag DESC SEPARATOR '; ') FROM plant GROUP BY topic;
SELECT flag, GROUP_CONCAT(tiny, ':', wide ORDER BY id), GROUP_CONCAT(DISTINCT small ORDER BY small) FROM typed GROUP BY flag;
SELECT GROUP_CONCAT(DISTINCT tag) FROM plant;
SELECT tag, SUBSTRING_INDEX(GROUP_CONCAT(number ORDER BY _time DESC), ',', 1) FROM plant GROUP BY tag;

-- Joins.
SELECT d.room, count(p.tag) FROM devices d LEFT JOIN plant p ON p.topic = d.topic AND p.number > d.high GROUP BY d.room;
SELECT d.id, p._offset FROM devices d LEFT JOIN plant p ON p.topic = d.topic AND p.tag = 'bar';
SELECT d.id, p._offset FROM plant p LEFT JOIN devices d ON p.topic = d.topic AND p.tag = 'bar';
SELECT d.id FROM devices d LEFT OUTER JOIN plant p ON p.topic = d.topic WHERE p.tag IS NULL;
SELECT d.id, p._offset FROM plant p RIGHT JOIN devices d ON p.topic = d.topic AND p._time < '2026-10-23 02:00:00';
SELECT * FROM devices JOIN plant USING (topic) WHERE tag = 'bar';
SELECT * FROM plant LEFT JOIN devices USING (topic) WHERE tag = 'linkquality';
SELECT * FROM plant RIGHT JOIN devices USING (topic) WHERE id > 2;
SELECT * FROM devices a JOIN devices b USING (room, id);
SELECT topic, a.topic, b.topic, b.* FROM devices a LEFT JOIN (SELECT DISTINCT topic FROM plant) b USING (topic);
SELECT * FROM devices a JOIN devices b USING (id) JOIN devices c USING (id);
SELECT a.id, b.id FROM devices a, devices b WHERE a.room = b.room;
SELECT a.id, b.id FROM devices a CROSS JOIN devices b;
SELECT a.id, b.id FROM devices a JOIN devices b;
SELECT a.id, b.id FROM devices a CROSS JOIN devices b ON a.id < b.id;
SELECT a.id, b.id FROM devices a STRAIGHT_JOIN devices b ON a.id < b.id;
SELECT a.id, b.id, c.id FROM devices a, devices b LEFT JOIN devices c ON b.id = c.id + 3;
SELECT a.id, b.id FROM typed a JOIN typed b ON a.word = b.word;
SELECT a.id, b.id FROM typed a JOIN typed b ON a.tiny <=> b.small;
SELECT a.id, b.id FROM typed a JOIN typed b ON a.numeral = b.tiny WHERE a.id < 100;
SELECT a.id, b.id FROM typed a JOIN typed b ON a.day = b.wall;
SELECT a.id, b.id FROM typed a JOIN typed b ON a.at = b.wall;
SELECT a.id, b.id FROM typed a JOIN typed b ON a.big = b.wide;
SELECT a.id, b.one FROM devices a LEFT JOIN (SELECT id, 1 AS one FROM devices WHERE id < 3) b ON a.id = b.id;

-- Conditions that decide which files are read.
SELECT count(*) FROM plant WHERE tag = 'bar ' AND topic IN ('plant/boiler  ', NULL);
SELECT count(*) FROM plant WHERE tag = 'bar' OR topic = 'hall/heat/state';
SELECT count(*) FROM plant WHERE NOT (tag = 'bar' AND _time > '2026-10-23 00:00:03');
SELECT count(*) FROM plant WHERE tag NOT IN ('bar') AND _time NOT BETWEEN '2026-10-24' AND '2026-10-25';
SELECT count(*) FROM plant WHERE tag = 0;
SELECT count(*) FROM plant WHERE tag >= 'bar ' AND tag <= 'celsius';
SELECT count(*) FROM plant WHERE '2026-10-25 02:30:00' > _time AND '2026-10-24' <= _time;
SELECT _offset FROM plant WHERE _time = '2026-10-25 02:00:00';
SELECT _offset FROM plant WHERE _time IN ('2026-10-25 02:00:00', '2026-10-24');
SELECT _offset FROM plant WHERE _time BETWEEN '2026-10-25 02:00:00' AND '2026-10-25 02:30:00';
SELECT _offset FROM plant WHERE _time > '2026-10-25 02:00:00' AND _time < '2026-10-25 05:00:00';
SELECT id FROM typed WHERE at >= '2026-03-29 02:30:00' AND at < '2026-04-01';
SELECT id FROM typed WHERE at <= '2026-03-29 02:30:00';
SELECT id FROM typed WHERE at = '2026-03-29 02:30:00';
SELECT id FROM typed WHERE at > '2026-10-25 02:45:00';
SELECT id FROM typed WHERE at < '2026-10-25 02:15:00';
SELECT id FROM typed WHERE at > '1000-01-01' AND at < '9999-12-31 23:59:59';
SELECT id FROM typed WHERE at > '2026-10-25T00:45:00+00:00';
SELECT id FROM typed WHERE at > NULL;
SELECT id FROM typed WHERE at LIKE '2026-10%';
SELECT id FROM typed WHERE day = '2026-10-25 00:00:01' OR day > '2026-12-31 12:00:00';
SELECT id FROM typed WHERE tiny > 1.5 AND tiny < 1000 AND big <> 0.5;
SELECT id FROM typed WHERE big = '9007199254740993';
SELECT id FROM typed WHERE big = '9007199254740992';
SELECT id FROM typed WHERE big = 9007199254740992e0;
SELECT id FROM typed WHERE single = 0.1 OR single = 2.5;
SELECT id FROM typed WHERE price = '19.99' OR price = 1.0051 OR price = 0.1e0;
SELECT id FROM typed WHERE word = 'abc' OR word < '';
SELECT id FROM typed WHERE wide;
SELECT id FROM typed WHERE numeral AND id < 100;
SELECT count(*) FROM plant WHERE _time > NOW() - INTERVAL 1 DAY AND _time <= CURRENT_TIMESTAMP;
SELECT min(_time), max(_time) FROM plant WHERE _time < '2026-10-24' AND tag = 'celsius';
SELECT max(_time), count(*) FROM plant WHERE number < 0;
SELECT DISTINCT topic, tag FROM plant WHERE _time > '2026-10-26 12:00:00' AND _time < '2026-10-26 14:00:00';
SELECT topic, max(_time) FROM plant WHERE HOUR(_time) = 3 GROUP BY topic;
SELECT (SELECT count(*) FROM plant WHERE tag = 'bar'), count(*) FROM plant WHERE tag = 'value';
SELECT * FROM (SELECT tag, row_number() OVER (ORDER BY _offset) AS n FROM plant) AS t WHERE tag = 'bar';

-- Subqueries.
SELECT id, (SELECT max(number) FROM plant p WHERE p.topic = d.topic) AS high FROM devices d;
SELECT id, (SELECT count(*) FROM plant WHERE topic = d.topic AND number > high) FROM devices d;
SELECT id, (SELECT number FROM plant p WHERE p.topic = d.topic ORDER BY _time DESC, _offset LIMIT 1) AS last FROM devices d;
SELECT (SELECT id FROM devices WHERE id > 9), (SELECT 1), (SELECT (SELECT 'a'));
SELECT id FROM devices d WHERE EXISTS (SELECT * FROM plant WHERE topic = d.topic);
SELECT id, NOT EXISTS (SELECT 1 FROM plant WHERE topic = d.topic) FROM devices d;
SELECT id, topic IN (SELECT topic FROM plant), topic NOT IN (SELECT topic FROM plant) FROM devices;
SELECT id, tiny IN (SELECT small FROM typed), tiny NOT IN (SELECT small FROM typed WHERE id < 0) FROM typed;
SELECT id FROM typed WHERE tiny NOT IN (SELECT small FROM typed);
SELECT id FROM typed WHERE word IN (SELECT 'abc' UNION SELECT ' ');
SELECT id FROM typed WHERE numeral IN (SELECT tiny FROM typed) AND id < 100;
SELECT id FROM typed WHERE at IN (SELECT wall FROM typed);
SELECT id FROM typed WHERE id IN ((SELECT 1), 2);
SELECT id FROM typed WHERE id IN ((SELECT id FROM devices));
SELECT id, tiny > ALL (SELECT id FROM devices), tiny = ANY (SELECT id FROM devices), tiny < SOME (SELECT small FROM typed) FROM typed;
SELECT _offset FROM plant WHERE (tag, _time) IN (SELECT tag, max(_time) FROM plant GROUP BY tag);
SELECT _offset FROM plant p WHERE _time = (SELECT max(_time) FROM plant WHERE tag = p.tag);
SELECT p._offset FROM plant p JOIN (SELECT topic, tag, max(_time) AS _time FROM plant GROUP BY topic, tag) l USING (topic, tag, _time);
SELECT tag FROM plant GROUP BY tag HAVING count(*) > (SELECT count(*) * 2 FROM devices);
SELECT topic, (SELECT room FROM devices d WHERE d.topic = p.topic), count(*) FROM plant p GROUP BY topic;
SELECT (SELECT max(d.id) FROM typed LIMIT 1) FROM devices d;
SELECT UNIX_TIMESTAMP(t) FROM (SELECT at AS t FROM typed) AS s;
SELECT UNIX_TIMESTAMP(t) FROM (SELECT at AS t FROM typed ORDER BY id LIMIT 100) AS s;
SELECT UNIX_TIMESTAMP((SELECT at FROM typed WHERE id = t.id)) FROM typed t;
SELECT third * 3, f + 0 FROM (SELECT tiny / 3 AS third, single AS f FROM typed) AS s;

-- Common table expressions.
WITH a AS (SELECT id FROM devices), b (n) AS (SELECT id * 2 FROM a) SELECT * FROM a JOIN b ON id = n;
WITH plant AS (SELECT tag FROM plant WHERE tag = 'bar') SELECT (SELECT count(*) FROM lake.plant), count(*) FROM plant;
WITH a AS (SELECT 1 AS n) SELECT * FROM (WITH a AS (SELECT n + 1 AS n FROM a) SELECT * FROM a) AS t, a;
WITH a AS (SELECT * FROM plant) SELECT count(*) FROM a x JOIN a y USING (_time) WHERE x.tag = 'bar' AND y.tag = 'celsius';
WITH RECURSIVE a (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM a WHERE n < 10) SELECT sum(n) FROM a;
WITH RECURSIVE a (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM a WHERE n < 1000) SELECT count(*) FROM a;
WITH RECURSIVE days AS (SELECT DATE '2026-10-22' AS day UNION ALL SELECT day + INTERVAL 1 DAY FROM days WHERE day < '2026-10-28')
  SELECT day, count(_time) FROM days LEFT JOIN plant ON DATE(_time) = day GROUP BY day ORDER BY day;
WITH RECURSIVE hours AS (SELECT TIMESTAMP '2026-10-25 00:00:00' AS h UNION ALL SELECT h + INTERVAL 1 HOUR FROM hours WHERE HOUR(h) < 5)
  SELECT h, count(_time) FROM hours LEFT JOIN plant ON _time >= h AND _time < h + INTERVAL 1 HOUR GROUP BY h;
WITH RECURSIVE a AS (SELECT 1 AS n UNION ALL SELECT 2) SELECT * FROM a;

-- Set operations.
SELECT tiny FROM typed UNION SELECT small FROM typed ORDER BY tiny DESC LIMIT 8;
SELECT tiny AS a FROM typed UNION ALL SELECT price FROM typed UNION ALL SELECT NULL;
SELECT price FROM typed UNION ALL SELECT wide FROM typed;
SELECT word FROM typed UNION ALL SELECT big FROM typed;
SELECT day FROM typed UNION ALL SELECT wall FROM typed;
SELECT at FROM typed UNION ALL SELECT wall FROM typed;
SELECT at FROM typed UNION SELECT at FROM typed;
SELECT count(*) FROM (SELECT word FROM typed UNION SELECT 'abc  ') AS t;
SELECT 1 UNION ALL SELECT 1 UNION SELECT 2 UNION ALL SELECT 2;
SELECT 1 UNION SELECT 2 UNION SELECT '1';
SELECT 1 UNION ALL SELECT 2.50 UNION ALL SELECT 3e0;
SELECT 1 AS n UNION DISTINCT SELECT 2 INTERSECT SELECT 2;
SELECT 1 AS n UNION SELECT 2 EXCEPT SELECT 1;
(SELECT 1 AS n UNION SELECT 2) INTERSECT SELECT 2;
SELECT tiny FROM typed EXCEPT SELECT small FROM typed;
(SELECT id FROM typed ORDER BY id DESC LIMIT 2) UNION ALL (SELECT id FROM devices ORDER BY id LIMIT 2) ORDER BY 1;
(SELECT id FROM typed ORDER BY id DESC LIMIT 5) ORDER BY id LIMIT 2;
((SELECT 1));
SELECT id FROM devices UNION SELECT 9 ORDER BY -id;
TABLE devices;

-- Windows.
SELECT tag, RANK() OVER (ORDER BY sum(number) DESC) FROM plant GROUP BY tag;
SELECT DATE(_time - INTERVAL 6 HOUR) AS shift, LAG(count(*)) OVER (ORDER BY DATE(_time - INTERVAL 6 HOUR)) FROM plant GROUP BY shift;
SELECT id, row_number() OVER (ORDER BY tiny, id), rank() OVER (ORDER BY tiny DESC), dense_rank() OVER (PARTITION BY flag ORDER BY tiny) FROM typed;
SELECT id, percent_rank() OVER (ORDER BY tiny), cume_dist() OVER (ORDER BY tiny), ntile(5) OVER (ORDER BY id) FROM typed;
SELECT id, rank() OVER (ORDER BY word), count(*) OVER (PARTITION BY word) FROM typed WHERE id < 100;
SELECT id, rank() OVER (ORDER BY at), count(*) OVER (PARTITION BY at) FROM typed;
SELECT id, rank() OVER (), count(*) OVER (), sum(tiny) OVER (ORDER BY flag), avg(price) OVER (PARTITION BY flag) FROM typed;
SELECT id, lag(word) OVER w, lead(wide, 2) OVER w, lag(tiny, 1, -1) OVER w, lead(day, 0) OVER w FROM typed WINDOW w AS (ORDER BY id);
SELECT id, lag(tiny, 1, 0.5) OVER (ORDER BY id), lag(tiny, 1, 'none') OVER (ORDER BY id) FROM typed;
SELECT id, lag(at) OVER w, UNIX_TIMESTAMP(lag(at) OVER w), TIMESTAMPDIFF(SECOND, lag(at) OVER w, at) FROM typed WINDOW w AS (ORDER BY id);
SELECT id, first_value(tiny) OVER w, last_value(tiny) OVER w, nth_value(tiny, 2) OVER w FROM typed WINDOW w AS (PARTITION BY flag ORDER BY id);
SELECT id, avg(wide) OVER (ORDER BY id ROWS BETWEEN 2 PRECEDING AND 1 FOLLOWING) FROM typed WHERE id < 100;
SELECT id, sum(tiny) OVER (ORDER BY id ROWS 2 PRECEDING), min(wide) OVER (ORDER BY id ROWS BETWEEN 1 FOLLOWING AND UNBOUNDED FOLLOWING) FROM typed;
SELECT id, count(*) OVER (ORDER BY id ROWS BETWEEN 1 PRECEDING AND 3 PRECEDING), max(day) OVER (ORDER BY id ROWS CURRENT ROW) FROM typed;
SELECT id, count(*) OVER (ORDER BY tiny RANGE BETWEEN 2 PRECEDING AND CURRENT ROW) FROM typed;
SELECT id, count(*) OVER (ORDER BY wide DESC RANGE BETWEEN 1.5 PRECEDING AND 1 FOLLOWING) FROM typed WHERE id < 100;
SELECT id, count(*) OVER (ORDER BY tiny RANGE 1.5 PRECEDING) FROM typed;
SELECT id, count(*) OVER (ORDER BY tiny RANGE BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING) FROM typed;
SELECT _offset, avg(number) OVER (PARTITION BY tag ORDER BY _time RANGE INTERVAL 3 HOUR PRECEDING) FROM plant;
SELECT id, count(*) OVER (ORDER BY day RANGE BETWEEN INTERVAL 1 MONTH PRECEDING AND INTERVAL 1 DAY FOLLOWING) FROM typed WHERE id < 100;
SELECT id, row_number() OVER (ORDER BY id ROWS 1 PRECEDING), lag(id, 2) OVER (ORDER BY id ROWS CURRENT ROW), cume_dist() OVER (ORDER BY id ROWS CURRENT ROW) FROM typed;
SELECT id, sum(id) OVER (w ORDER BY id), sum(id) OVER v FROM typed WINDOW w AS (PARTITION BY flag), v AS (w ORDER BY id DESC);
SELECT id, std(tiny) OVER w, var_samp(tiny) OVER w FROM typed WINDOW w AS (ORDER BY id ROWS 3 PRECEDING);
SELECT id, avg(tiny) OVER (ORDER BY id) * 1000 FROM typed;
SELECT -id AS id, row_number() OVER (ORDER BY id) FROM typed;
SELECT tag, count(*) / sum(count(*)) OVER (), rank() OVER (ORDER BY max(number) DESC) FROM plant GROUP BY tag HAVING count(*) > 8;
SELECT id, count(*) OVER () FROM typed HAVING id > 100;
SELECT DISTINCT flag, count(*) OVER (PARTITION BY flag) FROM typed;
SELECT id FROM typed ORDER BY row_number() OVER (ORDER BY tiny DESC, id) LIMIT 3;

-- The clock, and the connection.
SELECT count(*) FROM plant WHERE _time >= DATE_FORMAT(NOW(), '%Y-%m-25') AND CONCAT(CURDATE(), ' 06:00') > _time;
SELECT count(*) FROM plant WHERE _time BETWEEN CONCAT(CURDATE() - INTERVAL 2 DAY, ' 02:30:00') AND DATE_FORMAT(NOW(), '%Y-%m-26');
SELECT NOW(), NOW(3), CURRENT_TIMESTAMP, CURRENT_TIMESTAMP(6), LOCALTIME, LOCALTIMESTAMP();
SELECT CURDATE(), CURRENT_DATE, CURRENT_DATE(), UTC_TIMESTAMP(), UTC_TIMESTAMP(2), UTC_DATE(), UNIX_TIMESTAMP(), UNIX_TIMESTAMP(NOW(6));
SELECT CURTIME(), CURRENT_TIME, CURTIME(3), UTC_TIME();
SELECT UTC_TIMESTAMP, UTC_DATE;
SELECT TIMEDIFF(NOW(), UTC_TIMESTAMP()) AS a;
SELECT DATABASE(), SCHEMA(), concat(DATABASE(), '.') AS a, @@autocommit + 0 AS b FROM devices;

-- Choices and conversions.
SELECT id, CAST(UNIX_TIMESTAMP(at) AS SIGNED), CAST(UNIX_TIMESTAMP(at) AS UNSIGNED), UNIX_TIMESTAMP(at) & 1, CAST(UNIX_TIMESTAMP(at) + 0 AS SIGNED) FROM typed;
SELECT CAST(UNIX_TIMESTAMP('2026-10-22 00:20:00.556') AS SIGNED);
SELECT id, CAST(MAX(UNIX_TIMESTAMP(at)) AS SIGNED), CAST(UNIX_TIMESTAMP(MAX(at)) AS SIGNED) FROM typed GROUP BY id;
SELECT flag, (10 - AVG(small)) * 1000, (10 - AVG(small)) / STDDEV(tiny), SEC_TO_TIME(AVG(tiny) * 61) FROM typed WHERE id < 100 GROUP BY flag;
SELECT TIMEDIFF(NOW(), UTC_TIMESTAMP());
SELECT HEX(GREATEST('a', 'a ')), HEX(GREATEST('a ', 'a')), HEX(LEAST('a', 'a ')), HEX(LEAST('a ', 'a'));
SELECT id, IF(flag, single, 3), IF(flag, 3, single), COALESCE(single, 0), CASE WHEN flag THEN 3 ELSE single END FROM typed;
SELECT UNIX_TIMESTAMP(CONCAT(CURDATE(), ' 06:00:00')), UNIX_TIMESTAMP(CONCAT('2026-01-01 06:00:00', '.25'));
SELECT id, stamp - INTERVAL 1 YEAR + INTERVAL 1 DAY FROM typed WHERE id < 100;
SELECT sum(TIME(_time) BETWEEN '06:00' AND '18:00'), sum(TIME(_time) > '6:00'), sum(TIME(_time) <= TIME '18:00') FROM plant;
SELECT word, UNIX_TIMESTAMP(word) FROM typed WHERE id < 5;
SELECT CAST('20261025023000' AS DATETIME), TIME('20261025023000'), '20261025023000' + 1, count(*) FROM typed WHERE wall > '20261025023000';

-- Texts and JSON.
SELECT id, word LIKE 'abc%', word LIKE 'a\\\\b', word NOT LIKE '%\_%', word LIKE '50|%%' ESCAPE '|' FROM typed;
SELECT id FROM typed WHERE word LIKE 'Grö%' AND word LIKE '_____';
SELECT count(*) FROM plant WHERE topic LIKE 'plant/%' AND tag LIKE 'ba_';
SELECT count(*) FROM plant WHERE topic NOT LIKE 'plant/%';
SELECT SUBSTRING_INDEX('aaaaa', 'aa', -2), SUBSTRING_INDEX('aaa', 'aa', -1), TRIM(BOTH 'aba' FROM 'ababa'), TRIM(TRAILING 'aa' FROM 'baaa');
SELECT FORMAT(2.5, 0), FORMAT(2.5e0, 0), FORMAT(-0.001, 2), FORMAT(-0.001e0, 2), FORMAT(1e20, 2), FORMAT(-1234567.891e0, 20);
SELECT tag FROM plant GROUP BY tag ORDER BY FIELD(tag, 'value', 'bar') DESC, LOWER(tag);
SELECT CONCAT_WS('/', LEFT(topic, 4), UPPER(tag), REPLACE(tag, '.', '_'), max(number)) FROM plant GROUP BY topic, tag;
SELECT LPAD(count(*), 5, '0'), REVERSE(min(tag)), TRIM('a' FROM (SELECT max(room) FROM devices)), min(tag) LIKE '_N%' FROM plant;
SELECT UPPER(lag(word) OVER (ORDER BY id)) AS a, (SELECT max(room) FROM devices) LIKE word AS b FROM typed;
SELECT id, pose, items, labels, CAST(pose AS CHAR), pose ->> '$.x', items -> '$[last]', labels ->> '$."a b"' FROM typed;
SELECT avg(pose -> '$.x'), sum(pose ->> '$.n'), count(pose -> '$.name') FROM typed WHERE id < 100 AND pose ->> '$.ok' = 'true';
SELECT JSON_EXTRACT('{"a": [1, "x,y: \\"z\\"", {}], "b": 1e15}', '$.a'), JSON_EXTRACT('{"b": 1e15}', '$.b'), JSON_UNQUOTE('"a\\u00fc\\n"');
SELECT JSON_VALID('[1,]'), JSON_VALID('NaN'), JSON_VALID('"nan,]"'), JSON_VALID('1e308'), JSON_VALID(''), JSON_VALID(' 1 '), JSON_VALID('01');
SELECT REPEAT('a', 60) LIKE '%a%a%a%a%a%a%a%a%_', 'a\\' LIKE 'a\\';

-- A sign after an exponent, and texts beyond the range of a double.
SELECT 1e3+1, 3.6e3-1, 1e3+1e3, 0.1e0+0.2e0, 1.e3-2, 1E+3+1, 1e-3-1, 1e3+.5, 1e3--1, '1e3+1', 2e1+3e1-4e1*2;
SELECT number*1e3+5, number-1e1-1 FROM plant;
SELECT e3+1, e3-1, `e3`+2 FROM (SELECT 5 AS e3) AS t;
SELECT '1e999' + 0, '-1e999' + 0, '1e999' = 1e308, '1e999' > 1e308;
SELECT id FROM typed WHERE numeral;
