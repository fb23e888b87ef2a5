-- Literals.
SELECT '🤖';

-- Comments and names of columns.
SELECT 1 + /* one */ 1, 2 -- two
  + 2, 3 # three;
SELECT id AS rank FROM typed;
SELECT id FROM TYPED;
SELECT count (*) FROM typed;

-- The catalog.
SHOW TABLES LIKE 'PL%';

-- Digits.
SELECT AVG(x) * 1e0 AS a FROM (SELECT 0 AS g, 10 AS x UNION ALL SELECT 0, 10 UNION ALL SELECT 0, 9) AS t GROUP BY g;
SELECT COALESCE(price, NULL - 1) FROM typed WHERE id = 1;

-- Joins.
SELECT a.id FROM devices a, devices b JOIN devices c ON a.id = c.id;

-- Texts and JSON.
SELECT DATE(NULLIF(stamp, '')) FROM typed WHERE id = 1;
SELECT JSON_EXTRACT('{"bb": 1, "a": 2}', '$');
SELECT JSON_EXTRACT('{"a": 1, "a": 2}', '$.a');
SELECT JSON_EXTRACT('[1e15]', '$');
