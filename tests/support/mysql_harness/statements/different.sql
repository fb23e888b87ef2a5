-- Literals.
SELECT '🤖';

-- Comments and names of columns.
SELECT 1 + /* one */ 1, 2 -- two
  + 2, 3 # three;
SELECT id AS rank FROM typed;
SELECT id FROM TYPED;
SELECT count (*) FROM typed;

-- Digits.
SELECT COALESCE(price, NULL - 1) FROM typed WHERE id = 1;

-- Joins.
SELECT a.id FROM devices a, devices b JOIN devices c ON a.id = c.id;

-- Texts and JSON.
SELECT DATE(NULLIF(stamp, '')) FROM typed WHERE id = 1;
SELECT JSON_EXTRACT('{"bb": 1, "a": 2}', '$');
SELECT JSON_EXTRACT('{"a": 1, "a": 2}', '$.a');
SELECT JSON_EXTRACT('[1e15]', '$');
