"""What a served query may contain. Whatever a later Spark adds is refused until it is listed here.

The check runs on the parsed plan. Names that are computed, as by `IDENTIFIER`, are not known at
that point, so their nodes are not listed. `LakeSession` refuses every relation that is not a table
of the lake or a WITH clause.
"""

import difflib
import re

from orderwire.pipeline.queries.plans import Call, Outline
from orderwire.sql.errors import SqlError


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_PLANS = _words("""
    Aggregate Distinct Except Filter Generate GlobalLimit Intersect Join LateralJoin LimitAll
    LocalLimit Offset OneRowRelation PipeOperator Pivot Project RelationTimeTravel
    RepartitionByExpression Sample Sort SubqueryAlias Union Unpivot UnresolvedHaving UnresolvedHint
    UnresolvedInlineTable UnresolvedQualify UnresolvedRelation UnresolvedSubqueryColumnAliases
    UnresolvedTVFAliases UnresolvedTableValuedFunction UnresolvedWith WithWindowDefinition
""")
_OPERATORS = "org.apache.spark.sql.catalyst.expressions."
"""From this package, the parser creates only literals and operators, such as CASE and LIKE."""
_UNRESOLVED = _words("""
    MultiAlias UnresolvedAlias UnresolvedAttribute UnresolvedExtractValue UnresolvedFunction
    UnresolvedGenerator UnresolvedOrdinal UnresolvedPipeAggregateOrdinal UnresolvedStar
    UnresolvedStarExceptOrReplace
""")
_SYNTAX = {
    "ExpressionWithUnresolvedIdentifier": "IDENTIFIER",
    "NamedParameter": "a named parameter",
    "PlanWithUnresolvedIdentifier": "IDENTIFIER",
    "ScriptTransformation": "TRANSFORM",
}

_AGGREGATES = _words("""
    any any_value approx_count_distinct approx_percentile approx_top_k array_agg avg bit_and bit_or
    bit_xor bool_and bool_or collect_list collect_set corr count count_if covar_pop covar_samp
    cume_dist dense_rank every first first_value grouping grouping_id histogram_numeric kurtosis lag
    last last_value lead listagg max max_by mean median min min_by mode nth_value ntile percent_rank
    percentile percentile_approx percentile_cont percentile_disc rank regr_avgx regr_avgy regr_count
    regr_intercept regr_r2 regr_slope regr_sxx regr_sxy regr_syy row_number skewness some std stddev
    stddev_pop stddev_samp string_agg sum try_avg try_sum var_pop var_samp variance
""")
_NUMBERS = _words("""
    abs acos acosh asin asinh atan atan2 atanh bin bit_count bit_get bround cbrt ceil ceiling conv
    cos cosh cot csc degrees div e exp expm1 factorial floor getbit hypot isnan ln log log10 log1p
    log2 mod nanvl negative pi pmod positive pow power radians rand randn random rint round sec
    shiftleft shiftright shiftrightunsigned sign signum sin sinh sqrt tan tanh try_add try_divide
    try_mod try_multiply try_subtract uniform width_bucket
""")
_TIMES = _words("""
    add_months convert_timezone curdate current_date current_timestamp current_timezone date_add
    date_diff date_format date_from_unix_date date_part date_sub date_trunc dateadd datediff
    datepart day dayname dayofmonth dayofweek dayofyear extract from_unixtime from_utc_timestamp
    hour last_day localtimestamp make_date make_dt_interval make_interval make_timestamp
    make_timestamp_ltz make_timestamp_ntz make_ym_interval minute month monthname months_between
    next_day now quarter second session_window time_bucket timestamp_micros timestamp_millis
    timestamp_seconds to_date to_timestamp to_timestamp_ltz to_timestamp_ntz to_unix_timestamp
    to_utc_timestamp trunc try_make_interval try_make_timestamp try_make_timestamp_ltz
    try_make_timestamp_ntz try_to_date try_to_timestamp unix_date unix_micros unix_millis
    unix_seconds unix_timestamp weekday weekofyear window window_time year
""")
_TEXTS = _words("""
    ascii base64 bit_length btrim char char_length character_length chr collate collation concat
    concat_ws contains crc32 decode elt encode endswith find_in_set format_number format_string hash
    hex ilike initcap instr is_valid_utf8 lcase left len length levenshtein like locate lower lpad
    ltrim make_valid_utf8 mask md5 octet_length overlay parse_url position printf quote regexp
    regexp_count regexp_extract regexp_extract_all regexp_instr regexp_like regexp_replace
    regexp_substr repeat replace reverse right rlike rpad rtrim sha sha1 sha2 soundex space split
    split_part startswith substr substring substring_index to_binary to_char to_number to_varchar
    translate trim try_parse_url try_to_binary try_to_number try_url_decode try_validate_utf8 ucase
    unbase64 unhex upper url_decode url_encode uuid validate_utf8 xxhash64
""")
_COLLECTIONS = _words("""
    aggregate array array_append array_compact array_contains array_distinct array_except
    array_insert array_intersect array_join array_max array_min array_position array_prepend
    array_remove array_repeat array_size array_sort array_union arrays_overlap arrays_zip
    cardinality element_at exists explode explode_outer filter flatten forall get inline
    inline_outer map map_concat map_contains_key map_entries map_filter map_from_arrays
    map_from_entries map_keys map_values map_zip_with named_struct posexplode posexplode_outer range
    reduce sequence shuffle size slice sort_array stack str_to_map struct transform transform_keys
    transform_values try_element_at zip_with
""")
_JSON = _words("""
    from_json get_json_object is_variant_null json_array_length json_object_keys json_tuple
    parse_json schema_of_json schema_of_variant schema_of_variant_agg to_json to_variant_object
    try_parse_json try_variant_get variant_explode variant_explode_outer variant_get
""")
_CONDITIONS_AND_CASTS = _words("""
    assert_true between bigint binary boolean coalesce date decimal double equal_null float greatest
    if ifnull int isnotnull isnull least monotonically_increasing_id not nullif nullifzero nvl nvl2
    raise_error smallint string timestamp tinyint typeof zeroifnull
""")
FUNCTIONS = _AGGREGATES | _NUMBERS | _TIMES | _TEXTS | _COLLECTIONS | _JSON | _CONDITIONS_AND_CASTS

_TYPE_ARGUMENTS = {"from_json": 1, "variant_get": 2, "try_variant_get": 2}
_NOT_ONLY_A_TYPE = re.compile(r"\{|default", re.IGNORECASE)
"""A type in JSON can name a Java class, and a field's default is an expression."""


def check(outline: Outline) -> None:
    """Raise SqlError unless everything in a plan is listed."""
    unresolved = {
        name.rpartition(".")[2] for name in outline.expressions if not name.startswith(_OPERATORS)
    }
    if refused := (set(outline.plans) - _PLANS) | (unresolved - _UNRESOLVED):
        syntax = _SYNTAX.get(min(refused), min(refused))
        raise SqlError(f"the SQL service does not allow {syntax}; it only reads the lake's tables")
    for call in outline.calls:
        _check_call(call)


def _check_call(call: Call) -> None:
    name = call.name.lower()
    if name not in FUNCTIONS:
        similar = difflib.get_close_matches(name, FUNCTIONS)
        hint = f". Similar names: {', '.join(similar)}" if similar else ""
        raise SqlError(
            f"the SQL service does not allow a function {call.name!r}; use those of Spark SQL that "
            f"only compute with their arguments{hint}"
        )
    if (position := _TYPE_ARGUMENTS.get(name)) is not None and position < len(call.literals):
        given = call.literals[position]
        if given is None or _NOT_ONLY_A_TYPE.search(given):
            raise SqlError(
                f"the SQL service does not allow this type in {name}; give a literal such as "
                "'array<double>', without DEFAULT"
            )
